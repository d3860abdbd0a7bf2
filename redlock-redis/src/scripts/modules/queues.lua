-- A queue is a sorted set of tickets with equal scores, so it has the order of their texts.
--
-- Its name is an argument and not a key. As a key, it would fail the whole script if the user may not access it, or
-- while its hash slot moves. All errors about it are ignored.
--
-- A `lock` is a table with the names of its `key` and its `queue`, and the `value` that the script has found in the key.
local queues = {}

local RESERVED, TICKET_LENGTH = 'redlocks:reserved:', 32

-- The expiry of a queue also times its throttle interval, which so needs no key of its own. A release that notifies all
-- waiters sets the longer of these two lifetimes. The throttle interval lasts until only the shorter one is left.
local LIFETIME, THROTTLED_LIFETIME = 14900, 15000

-- The first ticket of a queue for the index 0, and the last one for -1. The index is a text, because the server is slow
-- to format a number.
local function ticket_at(queue, index)
  local found = redis.pcall('ZRANGE', queue, index, index)
  return type(found) == 'table' and found[1]
end

local function remaining_life(queue)
  return tonumber(redis.pcall('PTTL', queue)) or 0
end

-- The ticket for which the lock is reserved, if any. A reservation in an unknown format counts as a holder.
local function reservation(lock)
  return lock.value and #lock.value == #RESERVED + TICKET_LENGTH
    and string.match(lock.value, '^' .. RESERVED .. '(%d+:%d+:%d+)$')
end

local function number(ticket)
  return ticket and tonumber(string.match(ticket, '^%d+')) or 0
end

-- The highest number of a waiting ticket, or 0.
function queues.last_number(lock)
  return math.max(number(ticket_at(lock.queue, '-1')), number(reservation(lock)))
end

-- The number of the ticket that is served next, or 0.
function queues.first_number(lock)
  return number(reservation(lock) or ticket_at(lock.queue, '0'))
end

-- Whether an acquire may set the key. `ticket` is false if it has none.
function queues.is_free_for(lock, ticket)
  local reserved = reservation(lock)
  return not lock.value or reserved and ticket and ticket <= reserved
end

function queues.join(lock, ticket)
  -- While a hash slot moves, this fails unless the server has both keys. A second copy of the queue would stop the
  -- move.
  local is_here = type(redis.pcall('EXISTS', lock.key, lock.queue)) == 'number'
  if is_here and type(redis.pcall('ZADD', lock.queue, 0, ticket)) == 'number' then
    if remaining_life(lock.queue) < LIFETIME then
      redis.pcall('PEXPIRE', lock.queue, LIFETIME)
    end
    local excess = ticket_at(lock.queue, '1024')
    if excess then
      redis.pcall('ZREM', lock.queue, excess)
    end
  end
end

-- Stores the ticket of an acquire that these locks have refused.
--
-- A ticket that already waits for one of them joins no other queue. Otherwise, a waiter that is blocked by one key for
-- a long time would get one useless reservation after another for the other keys.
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

-- Removes the ticket of an acquire that has set the key. A ticket that it has displaced returns to the queue.
function queues.leave_after_grant(lock, ticket)
  local reserved = reservation(lock)
  if not reserved then
    -- A key has expired, so the waiters that are still alive are about to send their tickets again.
    redis.pcall('DEL', lock.queue)
    return
  end
  redis.pcall('ZREM', lock.queue, ticket)
  if reserved ~= ticket then
    queues.join(lock, reserved)
  end
end

-- Reserves a key that was just deleted for the first ticket, and notifies waiters. During the throttle interval, that
-- is only the waiter with this ticket.
function queues.pass_on(lock)
  local channel = string.gsub(lock.queue, '^redlocks:queue', 'redlocks:released')
  local first = ticket_at(lock.queue, '0')
  if first and redis.pcall('ZREM', lock.queue, first) == 1 then
    local millis = tonumber(string.match(first, ':(%d+)$'))
    if millis and redis.pcall('SET', lock.key, RESERVED .. first, 'PX', millis).ok then
      if remaining_life(lock.queue) > LIFETIME then
        channel = channel .. '#redlocks:' .. string.match(first, ':(%d+)')
      else
        redis.pcall('PEXPIRE', lock.queue, THROTTLED_LIFETIME)
      end
      return redis.pcall('PUBLISH', channel, first)
    end
  end
  redis.pcall('PUBLISH', channel, '-')
end

return queues
