local subscribers, missing, other, failure = 0, false, false, false
for i = 1, #KEYS do
  local value = redis.pcall('GET', KEYS[i])
  if value == ARGV[1] then
    value = redis.pcall('DEL', KEYS[i])
    if value == 1 and ARGV[2] then
      local count = redis.pcall('PUBLISH', ARGV[3 + i], ARGV[3])
      if count ~= 0 and type(count) == 'number' then
        subscribers = subscribers + count
        if ARGV[3] == '' then
          redis.pcall('PUBLISH', ARGV[3 + i], ARGV[2] .. ' ' .. count)
        end
      end
    end
  elseif value then
    other = KEYS[i]
  else
    missing = true
  end
  if type(value) == 'table' then
    failure = value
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
