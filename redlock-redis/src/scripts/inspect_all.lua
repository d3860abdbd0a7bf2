-- Returns what inspect.lua returns without a queue, for each key.
local keys = KEYS

local read_key = require('read_key')

local states = {}
for i, key in ipairs(keys) do
  local value, remaining = read_key(key)
  states[i] = value and {value, remaining}
end
return states
