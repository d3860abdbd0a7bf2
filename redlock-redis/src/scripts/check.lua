-- Checks the restart quarantine. Returns GRANTED or QUARANTINED, as acquire.lua does.
local epoch_key = KEYS[1]
local quarantine = tonumber(ARGV[1]) -- microseconds

local now = require('read_clock')()
if type(now) == 'table' then
  return now
end
local left = require('update_quarantine')(epoch_key, quarantine, now)
if type(left) == 'table' then
  return left
end
return left > 0 and {'QUARANTINED', 0, left} or {'GRANTED', -1}
