local value = get(KEYS[1])
if type(value) ~= 'string' then
  return value
end
if value == '' or #value > 1024 or redis.call('PTTL', KEYS[1]) == -1 then
  return {err = 'NOTALOCK'}
end
local deleted = redis.pcall('DEL', KEYS[1])
if type(deleted) == 'table' then
  return deleted
end
local count = redis.pcall('PUBLISH', ARGV[1], ARGV[2])
if ARGV[2] == '' and type(count) == 'number' and count > 0 then
  redis.pcall('PUBLISH', ARGV[1], '- ' .. count)
end
return value
