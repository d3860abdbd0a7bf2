-- Runs SCAN once. Returns the next cursor, and the name, value and remaining milliseconds of each short string. A server
-- of a cluster returns an error if it does not have all of the keys.
local pattern, cursor, count = ARGV[1], ARGV[2], ARGV[3]
local longest = tonumber(ARGV[4]) -- bytes of a value
local includes_persistent = ARGV[5] == '1' -- whether keys without an expiry count

local page = redis.call('SCAN', cursor, 'MATCH', pattern, 'COUNT', count)
local answer = {page[1]}
for _, key in ipairs(page[2]) do
  local value = redis.pcall('GETRANGE', key, 0, longest)
  local reason = type(value) == 'table' and value.err or ''
  if string.find(reason, 'non local key', 1, true) then
    return {err = 'READONLY another server of the cluster has some of the keys'}
  end
  if string.find(reason, 'cluster is down', 1, true) then
    return {err = 'CLUSTERDOWN some of the keys cannot be read'}
  end
  if type(value) == 'string' and #value > 0 and #value <= longest then
    local remaining = redis.pcall('PTTL', key)
    if type(remaining) == 'number' and (remaining >= 0 or remaining == -1 and includes_persistent) then
      answer[#answer + 1] = key
      answer[#answer + 1] = value
      answer[#answer + 1] = remaining
    end
  end
end
return answer
