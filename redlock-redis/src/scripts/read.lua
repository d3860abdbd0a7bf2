-- Returns the whole value of a key and its remaining milliseconds, or nil.
local key = KEYS[1]

local value = redis.pcall('GET', key)
if type(value) ~= 'string' then
  return value
end
return {value, redis.call('PTTL', key)}
