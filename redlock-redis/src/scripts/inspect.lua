-- Returns an array with an entry for each key: nil if it is free, or else the beginning of its value, its remaining
-- milliseconds, and the highest number in its queue. That number is 0 if the queue is not given.
local queue_names = ARGV

local read_key = require('read_key')

local entries = {}
for i, key in ipairs(KEYS) do
  local value, remaining = read_key(key)
  local lock = {queue = queue_names[i], value = value}
  entries[i] = value and {value, remaining, lock.queue and require('queues').last_number(lock) or 0}
end
return entries
