-- Like GET, but copies only 1,025 bytes, which is enough to see that a value is too long for a token. Also returns the
-- remaining milliseconds.
return function(key)
  local remaining = redis.pcall('PTTL', key)
  if remaining == -2 or type(remaining) == 'table' then
    return remaining ~= -2 and remaining
  end
  local value = redis.pcall('GETRANGE', key, 0, 1024)
  -- The user may have no permission for GETRANGE. It returns '' if the key has just expired.
  if type(value) ~= 'string' or value == '' then
    value = redis.pcall('GET', key)
  end
  return type(value) == 'string' and string.sub(value, 1, 1025) or value, remaining
end
