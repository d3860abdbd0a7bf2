-- Returns the length of each queue, or 0 if it cannot be read.
local queues = ARGV

local lengths = {}
for i, queue in ipairs(queues) do
  local length = redis.pcall('ZCARD', queue)
  lengths[i] = type(length) == 'number' and length or 0
end
return lengths
