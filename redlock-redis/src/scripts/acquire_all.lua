local ticket = ARGV[3]
local values, free, held = {}, {}, {}
for i = 1, #KEYS do
  local value = get(KEYS[i])
  if type(value) == 'table' then
    return value
  end
  values[i] = value
  if is_free(value, ticket) then
    free[#free + 1] = i
  elseif value ~= ARGV[1] then
    held[#held + 1] = {key = KEYS[i], queue = ARGV[3 + i], value = value}
  end
end
if #held > 0 then
  refused(held, ticket)
  local last = 0
  for i = 1, #KEYS do
    last = math.max(last, last_number(ARGV[3 + i], values[i]))
  end
  return {last, held[1].value, redis.call('PTTL', held[1].key), first_number(held[1].queue, held[1].value)}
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
  local set = redis.pcall('SET', KEYS[free[i]], ARGV[1], 'PX', ARGV[2])
  if set.err then
    for j = 1, i - 1 do
      redis.pcall('DEL', KEYS[free[j]])
    end
    return set
  end
end
for _, i in ipairs(free) do
  served(KEYS[i], ARGV[3 + i], values[i], ticket)
end
return {ok = 'OK'}
