-- Returns an array with an entry for each key. That is nil if the key is free. Otherwise, it is the highest number in
-- the key's queue, the beginning of its value, and its remaining milliseconds.
--
-- The value must not come first: fred takes an array that begins with 'message' or 'subscribe' for a notification.
local queue_names = ARGV -- optional; without a queue, the number is 0

local read_key = require('read_key')

local entries = {}
for i, key in ipairs(KEYS) do
  local value, remaining = read_key(key)
  if value then
    local lock = {queue = queue_names[i], value = value}
    local last = lock.queue and require('queues').last_number(lock) or 0
    entries[i] = {last, value, remaining}
  else
    entries[i] = false -- nil would end the array
  end
end
return entries
