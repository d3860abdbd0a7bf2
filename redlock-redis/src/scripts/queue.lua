-- A queue is a sorted set of tickets with equal scores, so it has the order of their texts.
--
-- Its name is an argument and not a key. As a key, it would fail the whole script if the user may not access it, or
-- while its slot moves. All errors about it are ignored.
local RESERVED = 'redlocks:reserved:'

-- The expiry of a queue also times its quiet period, which so needs no key of its own. A release that notifies all
-- waiters sets the longer of these two lifetimes. The quiet period lasts until only the shorter one is left.
local LIFETIME, QUIET_LIFETIME = 14900, 15000

-- The first ticket of a queue for the index 0, and the last one for -1. The index is a text, because the server is slow
-- to format a number.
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
    local excess = ticket_at(queue, '1024')
    if excess then
      redis.pcall('ZREM', queue, excess)
    end
  end
end
