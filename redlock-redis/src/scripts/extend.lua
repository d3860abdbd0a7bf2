-- Makes each key exist for at least the TTL, if all have this token. Keys without an expiry keep none. Returns OK or a
-- refusal.
local keys = KEYS
local token = ARGV[1]
local ttl = tonumber(ARGV[2]) -- milliseconds

local missing = false
for _, key in ipairs(keys) do
  local value = redis.call('GET', key)
  if not value then
    missing = true
  elseif value ~= token then
    return redis.call('PTTL', key)
  end
end
if missing then
  return false
end
for _, key in ipairs(keys) do
  -- Writes in any case, because a replica must reject this.
  local remaining = redis.call('PTTL', key)
  if remaining == -1 then
    redis.call('SET', key, token)
  elseif redis.call('PEXPIRE', key, string.format('%.0f', math.max(remaining, ttl))) == 0 then
    return false
  end
end
return {ok = 'OK'}
