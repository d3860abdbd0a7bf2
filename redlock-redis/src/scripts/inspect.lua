-- Returns one entry per key: nil if the key is free, or else the highest ticket number in its
-- queue, a prefix of its value, and its remaining TTL in milliseconds.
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
