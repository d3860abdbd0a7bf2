-- Deletes a python-redis-lock lock if the token matches, and signals a waiter. Returns OK or a
-- refusal.
--
-- Signaling errors are ignored, because releasing must work even on a server that is out of memory.
local key, signal = KEYS[1], KEYS[2]
local token = ARGV[1]
local signal_ttl = ARGV[2] -- milliseconds
local cause = ARGV[3] -- with 'reset', a free lock gets a signal too

local value = redis.call('GET', key)
if value and value ~= token then
  return redis.call('PTTL', key)
end
if value then
  redis.call('DEL', key)
elseif cause ~= 'reset' then
  return false
end
redis.pcall('DEL', signal)
redis.pcall('RPUSH', signal, '1')
if redis.pcall('PEXPIRE', signal, signal_ttl) ~= 1 then
  redis.pcall('DEL', signal)
end
return value and 'OK'
