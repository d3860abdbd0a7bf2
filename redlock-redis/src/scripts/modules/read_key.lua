-- Like GET, but copies only 1,025 bytes, which is enough to see that a value is too long for a token. Also returns the
-- remaining milliseconds.
return function(key)
  local remaining = redis.call('PTTL', key)
  if remaining == -2 then
    return false
  end
  local value = redis.pcall('GETRANGE', key, 0, 1024)
  -- The user may have no permission for GETRANGE. It returns '' if the key has just expired.
  if type(value) ~= 'string' or value == '' then
    value = redis.call('GET', key)
  end
  return value and string.sub(value, 1, 1025), remaining
end
