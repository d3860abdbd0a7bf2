-- Returns nil for a free lock. Otherwise, returns the highest number in the queue if that is given, the beginning of
-- the value, and the remaining milliseconds.
local key = KEYS[1]
local queue = ARGV[1] -- optional

local value, remaining = require('read_key')(key)
if not value then
  return false
end
if not queue then
  return {value, remaining}
end
return {require('queues').last_number({queue = queue, value = value}), value, remaining}
