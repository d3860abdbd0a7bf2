local token, change, ticket = ARGV[1], ARGV[2], ARGV[3]

-- Reserves a key that was just deleted for the first ticket, and notifies waiters. During the quiet period, that
-- is only the waiter with this ticket.
local function pass_on(key, channel, queue)
  local first = ticket_at(queue, '0')
  if first and redis.pcall('ZREM', queue, first) == 1 then
    local millis = tonumber(string.match(first, ':(%d+)$'))
    if millis and redis.pcall('SET', key, RESERVED .. first, 'PX', millis).ok then
      if remaining_life(queue) > LIFETIME then
        channel = channel .. '#redlocks:' .. string.match(first, ':(%d+)')
      else
        redis.pcall('PEXPIRE', queue, QUIET_LIFETIME)
      end
      return redis.pcall('PUBLISH', channel, first)
    end
  end
  redis.pcall('PUBLISH', channel, '-')
end

local missing, other, failure
for i = 1, #KEYS do
  local key, channel, queue = KEYS[i], ARGV[2 + 2 * i], ARGV[3 + 2 * i]
  local value = redis.pcall('GET', key)
  if value == token then
    value = redis.pcall('DEL', key)
  end
  if change == 'join' then
    join(key, queue, ticket)
  elseif change == 'leave' then
    redis.pcall('ZREM', queue, ticket)
  elseif change == 'clear' then
    redis.pcall('DEL', queue)
  end
  if value == 1 then
    if channel then
      pass_on(key, channel, queue)
    end
  elseif type(value) == 'table' then
    failure = value
  elseif value then
    other = key
  else
    missing = true
  end
end
if failure then
  return failure
end
if other then
  return redis.call('PTTL', other)
end
return not missing and {ok = 'OK'}
