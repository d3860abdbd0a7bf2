-- Like GET, but copies at most 1,025 bytes, which is enough to tell that a value is too long to be
-- a token. Also returns the remaining TTL in milliseconds.
return function(key)
  local remaining = redis.call('PTTL', key)
  if remaining == -2 then
    return false
  end
  local value = redis.pcall('GETRANGE', key, 0, 1024)
  -- Fall back to GET if the ACL denies GETRANGE, or if it returned '' for a just-expired key.
  if type(value) ~= 'string' or value == '' then
    value = redis.call('GET', key)
  end
  return value and string.sub(value, 1, 1025), remaining
end
