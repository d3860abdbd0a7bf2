-- Releases locks without waiters, and acquires free ones. `merge.rs` explains the result.
local results, acquires, releases, signs = {}, {}, {}, {}
for i, key in ipairs(KEYS) do
  local token, ttl_or_queue = ARGV[2 * i - 1], ARGV[2 * i]
  results[i] = '-'
  if tonumber(ttl_or_queue) then
    acquires[#acquires + 1] = i
  elseif redis.pcall('GET', key) == token then
    releases[#releases + 1] = i
    signs[#signs + 1] = ttl_or_queue
    signs[#signs + 1] = ttl_or_queue .. '#redlocks:watched'
  end
end

-- Releases come first, because the group may also have the next acquire of the same lock.
local has_no_waiters = #signs == 0 or redis.pcall('EXISTS', unpack(signs)) == 0
local keys, deleted = {}, {}
for n, i in ipairs(releases) do
  if has_no_waiters or redis.pcall('EXISTS', signs[2 * n - 1], signs[2 * n]) == 0 then
    keys[#keys + 1], deleted[#deleted + 1] = KEYS[i], i
  end
end
if #keys > 0 and type(redis.pcall('DEL', unpack(keys))) == 'number' then
  for _, i in ipairs(deleted) do
    results[i] = '+'
  end
end

for _, i in ipairs(acquires) do
  local set = redis.pcall('SET', KEYS[i], ARGV[2 * i - 1], 'NX', 'PX', ARGV[2 * i])
  results[i] = not set and 'h' or set.ok and '+' or '-'
end
return table.concat(results)
