-- Like GET, but copies only the beginning of a large value.
local function get(key)
  local value = redis.pcall('GETRANGE', key, 0, 1024)
  -- The user may have no permission for GETRANGE, and it returns '' for a missing key.
  if type(value) ~= 'string' or value == '' then
    value = redis.pcall('GET', key)
  end
  return type(value) == 'string' and string.sub(value, 1, 1025) or value
end
