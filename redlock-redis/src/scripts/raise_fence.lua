-- Raises a counter to at least the fence, if the key has this token. Returns GRANTED and the count, or a refusal.
local key, counter_key = KEYS[1], KEYS[2]
local token = ARGV[1]
local fence = tonumber(ARGV[2])
local retention = tonumber(ARGV[3]) -- milliseconds

local counters = require('counters')

local value = redis.pcall('GET', key)
if type(value) ~= 'string' then
  return value
end
if value ~= token then
  return redis.call('PTTL', key)
end
local now = require('read_clock')()
if type(now) == 'table' then
  return now
end
local count = counters.read(counter_key)
if type(count) == 'table' then
  return count
end
count = counters.raise(counter_key, count, fence, now, retention)
return type(count) == 'table' and count or {'GRANTED', count}
