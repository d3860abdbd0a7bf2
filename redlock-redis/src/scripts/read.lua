-- Returns the whole value of a key and its remaining milliseconds, or nil.
local key = KEYS[1]

local value = redis.call('GET', key)
return value and {value, redis.call('PTTL', key)}
