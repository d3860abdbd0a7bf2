local call, key = redis.pcall, KEYS[1]
local value = call('GET', key)
if value == ARGV[1] then
  value = call('DEL', key)
end
if value ~= 1 then
  return type(value) == 'string' and redis.call('PTTL', key) or value
end
local channel = 'redlocks:released:{' .. key .. '}'
local count = call('PUBLISH', channel, '')
if count == 0 or type(count) ~= 'number' then
  return -2
end
local digits, after = string.match(ARGV[1], '^([0-9a-f]*)(.?)')
local notifies = #digits == 40 and (after == '' or after == '@')
local fingerprint = string.sub(redis.sha1hex(ARGV[1]), 1, 15) .. (notifies and 1 or 0)
call('PUBLISH', channel, fingerprint .. ' ' .. count)
return -2 - count
