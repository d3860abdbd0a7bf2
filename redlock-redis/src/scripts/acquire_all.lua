local free = {}
for i = 1, #KEYS do
  local value = get(KEYS[i])
  if type(value) == 'table' then
    return value
  end
  if not value then
    free[#free + 1] = KEYS[i]
  elseif value ~= ARGV[1] then
    return {value, redis.call('PTTL', KEYS[i])}
  end
end
if #free == 0 then
  -- Writes in any case, because a replica must reject this.
  local remaining = string.format('%.0f', redis.call('PTTL', KEYS[1]))
  local kept = remaining ~= '-1' and redis.pcall('PEXPIRE', KEYS[1], remaining)
  if type(kept) == 'table' then
    return kept
  end
end
for i = 1, #free do
  local set = redis.pcall('SET', free[i], ARGV[1], 'PX', ARGV[2])
  if set.err then
    for j = 1, i - 1 do
      redis.pcall('DEL', free[j])
    end
    return set
  end
end
return {ok = 'OK'}
