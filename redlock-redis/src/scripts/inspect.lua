local value = get(KEYS[1])
if type(value) ~= 'string' then
  return value
end
local remaining = redis.call('PTTL', KEYS[1])
if remaining == -2 then
  return false
end
return {value, remaining}
