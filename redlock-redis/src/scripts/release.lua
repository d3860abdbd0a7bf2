local call, keys, args = redis.pcall, KEYS, ARGV
local subscribers, missing, other, failure = 0
for i = 1, #keys do
  local key = keys[i]
  local value = call('GET', key)
  if value == args[1] then
    value = call('DEL', key)
  end
  if value == 1 then
    local channel, message = args[3 + i], args[3]
    local count = channel and call('PUBLISH', channel, message) or 0
    if count ~= 0 and type(count) == 'number' then
      subscribers = subscribers + count
      if message == '' then
        call('PUBLISH', channel, args[2] .. ' ' .. count)
      end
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
if missing then
  return false
end
return -2 - subscribers
