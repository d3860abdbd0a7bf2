local ticket, queue = ARGV[5], ARGV[6]
local found = get(KEYS[1])
if type(found) == 'table' then
  return found
end
-- From here on, a reservation for this waiter is the same as no key.
local value = not is_free(found, ticket) and found
local retention = tonumber(ARGV[4])
local stored = retention > 0 and redis.pcall('GET', KEYS[2])
if type(stored) == 'table' then
  return stored
end
local count = stored and tonumber(string.match(stored, '^%d+$'))
if stored and not count then
  return {err = 'NOCOUNT the counter of the resource is not a number'}
end
if value and count and redis.call('PTTL', KEYS[2]) < retention / 2 then
  redis.pcall('PEXPIRE', KEYS[2], ARGV[4])
end
if value and value ~= ARGV[1] then
  refused({{key = KEYS[1], queue = queue}}, ticket)
  return {'HELD', count or -1, redis.call('PTTL', KEYS[1]), value, last_number(queue, value), first_number(queue, value)}
end
if closed > 0 then
  return {'QUARANTINED', value and 1 or 0, math.ceil(closed / 1000)}
end
if value then
  -- Writes in any case, because a replica must reject this.
  local remaining = string.format('%.0f', redis.call('PTTL', KEYS[1]))
  local kept = remaining ~= '-1' and redis.pcall('PEXPIRE', KEYS[1], remaining)
  if type(kept) == 'table' then
    return kept
  end
  return {'GRANTED', count or -1}
end
if retention > 0 then
  local hint = tonumber(ARGV[3])
  if hint > now + 86400000000 then
    hint = 0
  end
  count = math.max(count or now, hint) + 1
  if count > 9007199254740991 then
    return {err = 'NOCOUNT the counter of the resource has reached its end'}
  end
  local counted = redis.pcall('SET', KEYS[2], string.format('%.0f', count), 'PX', string.format('%.0f', retention + ARGV[2]))
  if counted.err then
    return counted
  end
end
local set = redis.pcall('SET', KEYS[1], ARGV[1], 'PX', ARGV[2])
if set.err then
  return set
end
served(KEYS[1], queue, found, ticket)
return {'GRANTED', count or -1}
