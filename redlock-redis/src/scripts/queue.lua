-- A queue is a sorted set of tickets with equal scores, so it has the order of their texts.
--
-- Its name is an argument and not a key. As a key, it would fail the whole script if the user may not access it, or
-- while its slot moves. All errors about it are ignored.
local RESERVED = 'redlocks:reserved:'

-- The expiry of a queue also times its quiet period, which so needs no key of its own. A release that notifies all
-- waiters sets the longer of these two lifetimes. The quiet period lasts until only the shorter one is left.
local LIFETIME, QUIET_LIFETIME = 14900, 15000

-- The ticket in the value of a reserved key.
local function reserved_for(value)
  return type(value) == 'string' and string.match(value, '^' .. RESERVED .. '(%d+:%d+:%d+)$')
end

-- The first ticket of a queue for the index 0, and the last one for -1.
local function ticket_at(queue, index)
  local found = redis.pcall('ZRANGE', queue, index, index)
  return type(found) == 'table' and found[1]
end

local function remaining_life(queue)
  return tonumber(redis.pcall('PTTL', queue)) or 0
end

local function join(key, queue, ticket)
  -- While a slot moves, this fails unless the server has both keys. A second copy of the queue would stop the move.
  local is_here = type(redis.pcall('EXISTS', key, queue)) == 'number'
  if is_here and type(redis.pcall('ZADD', queue, 0, ticket)) == 'number' then
    if remaining_life(queue) < LIFETIME then
      redis.pcall('PEXPIRE', queue, LIFETIME)
    end
    local excess = ticket_at(queue, 1024)
    if excess then
      redis.pcall('ZREM', queue, excess)
    end
  end
end

local function number(ticket)
  return ticket and tonumber(string.match(ticket, '^%d+')) or 0
end

-- The highest number in the queue, and in the value of its key.
local function last_number(queue, value)
  return math.max(number(ticket_at(queue, -1)), number(reserved_for(value)))
end

-- The number of the ticket that is served next.
local function first_number(queue, value)
  return number(reserved_for(value) or ticket_at(queue, 0))
end

-- Whether a key with this value is free for an acquire with this ticket, which may be empty.
local function is_free(value, ticket)
  local reserved = reserved_for(value)
  return not value or reserved and ticket ~= '' and ticket <= reserved
end

-- Updates the queue after the key, which had this value, was set for an acquire with this ticket.
local function served(key, queue, value, ticket)
  if ticket == '' then
    return
  elseif not value then
    redis.pcall('DEL', queue)
    return
  end
  redis.pcall('ZREM', queue, ticket)
  if reserved_for(value) ~= ticket then
    join(key, queue, reserved_for(value))
  end
end

-- Stores the ticket of an acquire that these keys have refused, each in a table with its key and queue.
--
-- A ticket that already waits for one of them joins no other queue. Otherwise, a waiter that is blocked by one key for
-- a long time would get one useless reservation after another for the other keys.
local function refused(refusals, ticket)
  if ticket == '' then
    return
  end
  for _, refusal in ipairs(#refusals > 1 and refusals or {}) do
    if redis.pcall('ZREM', refusal.queue, ticket) == 1 then
      refusals = {refusal}
      break
    end
  end
  for _, refusal in ipairs(refusals) do
    join(refusal.key, refusal.queue, ticket)
  end
end
