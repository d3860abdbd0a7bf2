-- Acquires and releases plain locks, in order. `merge.rs` explains the result.
-- Each key has two arguments: a token, and the TTL of an acquire or the queue of a release. A release that notifies
-- nobody has an empty queue.
local signs = {}
for i = 1, #KEYS do
  local queue = ARGV[2 * i]
  if queue ~= '' and not tonumber(queue) then
    signs[#signs + 1], signs[#signs + 2] = queue, queue .. '#redlocks:watched'
  end
end
-- An error counts as a waiter, as in `release.lua`.
local has_waiters = #signs > 0 and redis.pcall('EXISTS', unpack(signs)) ~= 0

local results = {}
for i, key in ipairs(KEYS) do
  local token, ttl, queue = ARGV[2 * i - 1], ARGV[2 * i], ARGV[2 * i]
  if tonumber(ttl) then
    local set = redis.pcall('SET', key, token, 'NX', 'PX', ttl)
    results[i] = not set and 'h' or set.ok and '+' or '-'
  elseif redis.pcall('GET', key) == token and redis.pcall('DEL', key) == 1 then
    results[i] = '+'
    if has_waiters and queue ~= '' and redis.pcall('EXISTS', queue, queue .. '#redlocks:watched') ~= 0 then
      require('queues').pass_on({key = key, queue = queue})
    end
  else
    results[i] = '-'
  end
end
return table.concat(results)
