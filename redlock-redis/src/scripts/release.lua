-- Deletes the keys that have this token, and passes them on to waiters as far as permissions allow. Returns OK if all
-- keys had the token, or a refusal.
local keys = KEYS
local token = ARGV[1]
local publish = ARGV[2] -- 'always' or 'if-watched'; without it, the script only deletes
local FIRST_SUFFIX = 3 -- one argument for each key: what follows the prefix in the names of its queue and its channel
local change = ARGV[FIRST_SUFFIX + #keys] -- optional: 'join', 'leave' or 'clear' each queue first
local ticket = ARGV[FIRST_SUFFIX + #keys + 1] -- for 'join' and 'leave'

local is_missing, held_by_another, failure
for i = 1, #keys do
  local key = keys[i]
  local value = redis.pcall('GET', key)
  if value == token then
    value = redis.pcall('DEL', key)
  end
  local is_deleted = value == 1
  if type(value) == 'table' then
    failure = value
  elseif not value then
    is_missing = true
  elseif not is_deleted then
    held_by_another = key
  end

  if publish then
    local suffix = ARGV[FIRST_SUFFIX + i - 1]
    local queue, channel = 'redlocks:queue' .. suffix, 'redlocks:released' .. suffix
    -- An error counts as a waiter. While a slot moves, the sign can be on another server, and EXISTS of two keys fails.
    local waiters
    if publish == 'always' then
      waiters = redis.pcall('EXISTS', queue)
    else
      waiters = redis.pcall('EXISTS', queue, queue .. '#redlocks:watched')
    end
    if waiters ~= 0 or change then
      local queues, lock = require('queues'), {key = key, queue = queue}
      if change == 'join' then
        queues.join(lock, ticket)
      elseif change == 'leave' then
        redis.pcall('ZREM', queue, ticket)
      elseif change == 'clear' then
        redis.pcall('DEL', queue)
      end
      if is_deleted then
        queues.pass_on(lock, channel)
      end
    elseif is_deleted and publish == 'always' then
      redis.pcall('PUBLISH', channel, '-')
    end
  end
end
if failure then
  return failure
end
if held_by_another then
  return redis.call('PTTL', held_by_another)
end
return not is_missing and {ok = 'OK'}
