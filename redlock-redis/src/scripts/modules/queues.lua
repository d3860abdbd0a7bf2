-- Wait queues. A queue is a sorted set of tickets with equal scores, ordered lexicographically.
--
-- Queue names are passed in ARGV rather than KEYS. Declaring them as keys would fail the whole
-- script if the ACL denies access or the hash slot is migrating. All queue errors are ignored.
--
-- A `lock` is a table containing its `key` and `queue` names and the `value` read from the key.
local queues = {}

local RESERVED, TICKET_LENGTH = 'redlocks:reserved:', 32

-- The queue's TTL doubles as the throttle timer, which saves a key. A release that notifies all
-- waiters sets the longer of these TTLs, and throttling lasts until the TTL drops to the
-- shorter one.
local QUEUE_TTL, THROTTLED_TTL = 14900, 15000

-- Returns the ticket at `index` ('0' is the first, '-1' the last). The index is a string because
-- the server is slow to format numbers.
local function ticket_at(queue, index)
  local found = redis.pcall('ZRANGE', queue, index, index)
  return type(found) == 'table' and found[1]
end

local function remaining_ttl(queue)
  return tonumber(redis.pcall('PTTL', queue)) or 0
end

-- Returns the ticket the lock is reserved for, if any. A reservation in an unknown format is
-- treated as a holder.
local function reservation(lock)
  return lock.value and #lock.value == #RESERVED + TICKET_LENGTH
    and string.match(lock.value, '^' .. RESERVED .. '(%d+:%d+:%d+)$')
end

local function number(ticket)
  return ticket and tonumber(string.match(ticket, '^%d+')) or 0
end

-- Returns the highest waiting ticket number, or 0.
function queues.last_number(lock)
  return math.max(number(ticket_at(lock.queue, '-1')), number(reservation(lock)))
end

-- Returns the number of the next ticket to be served, or 0.
function queues.first_number(lock)
  return number(reservation(lock) or ticket_at(lock.queue, '0'))
end

-- Returns whether an acquire may set the key. `ticket` is false for a request without a ticket.
function queues.is_free_for(lock, ticket)
  local reserved = reservation(lock)
  return not lock.value or reserved and ticket and ticket <= reserved
end

function queues.join(lock, ticket)
  -- During a slot migration, this fails unless both keys are on this server. Creating a second copy
  -- of the queue would halt the migration.
  local is_local = type(redis.pcall('EXISTS', lock.key, lock.queue)) == 'number'
  if is_local and type(redis.pcall('ZADD', lock.queue, 0, ticket)) == 'number' then
    if remaining_ttl(lock.queue) < QUEUE_TTL then
      redis.pcall('PEXPIRE', lock.queue, QUEUE_TTL)
    end
    local excess = ticket_at(lock.queue, '1024')
    if excess then
      redis.pcall('ZREM', lock.queue, excess)
    end
  end
end

-- Enqueues the ticket after `locks` refused an acquire.
--
-- A ticket that is already queued for one of the locks doesn't join the other queues. Otherwise, a
-- waiter blocked on one key for a long time would keep receiving useless reservations for the rest.
function queues.join_after_refusal(locks, ticket)
  for _, lock in ipairs(locks) do
    if #locks > 1 and redis.pcall('ZREM', lock.queue, ticket) == 1 then
      return queues.join(lock, ticket)
    end
  end
  for _, lock in ipairs(locks) do
    queues.join(lock, ticket)
  end
end

-- Dequeues the ticket after a successful acquire, and requeues any ticket it displaced.
function queues.leave_after_grant(lock, ticket)
  local reserved = reservation(lock)
  if not reserved then
    -- The key expired, so clear the queue. Live waiters are about to resend their tickets.
    redis.pcall('DEL', lock.queue)
    return
  end
  redis.pcall('ZREM', lock.queue, ticket)
  if reserved ~= ticket then
    queues.join(lock, reserved)
  end
end

-- Reserves a just-deleted key for the first ticket in the queue and notifies waiters. While
-- throttled, only that ticket's owner is notified.
function queues.hand_off(lock)
  local channel = string.gsub(lock.queue, '^redlocks:queue', 'redlocks:released')
  local first = ticket_at(lock.queue, '0')
  if first and redis.pcall('ZREM', lock.queue, first) == 1 then
    local millis = tonumber(string.match(first, ':(%d+)$'))
    if millis and redis.pcall('SET', lock.key, RESERVED .. first, 'PX', millis).ok then
      if remaining_ttl(lock.queue) > QUEUE_TTL then
        channel = channel .. '#redlocks:' .. string.match(first, ':(%d+)')
      else
        redis.pcall('PEXPIRE', lock.queue, THROTTLED_TTL)
      end
      return redis.pcall('PUBLISH', channel, first)
    end
  end
  redis.pcall('PUBLISH', channel, '-')
end

return queues
