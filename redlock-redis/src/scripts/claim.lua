-- What an acquire needs besides queue.lua. A release does without it, because each run creates all functions anew.

-- The ticket in the value of a reserved key.
local function reserved_for(value)
  return type(value) == 'string' and string.match(value, '^' .. RESERVED .. '(%d+:%d+:%d+)$')
end

local function number(ticket)
  return ticket and tonumber(string.match(ticket, '^%d+')) or 0
end

-- The highest number in the queue, and in the value of its key.
local function last_number(queue, value)
  return math.max(number(ticket_at(queue, '-1')), number(reserved_for(value)))
end

-- The number of the ticket that is served next.
local function first_number(queue, value)
  return number(reserved_for(value) or ticket_at(queue, '0'))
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
