-- Returns the section ARGV[1] of INFO, or nil if scripts may not read it.
--
-- KEYS[1] isn't accessed. It routes the call to the master that stores the key, and makes it fail
-- while that master is loading its data or rejoining its cluster. A plain INFO would succeed before
-- holders can check their locks.
local info = redis.pcall('INFO', ARGV[1])
if type(info) ~= 'string' and ARGV[1] == 'all' then
  -- An ACL can allow INFO section by section.
  info = redis.pcall('INFO', 'default')
end
return type(info) == 'string' and info
