-- Starts a quarantine of `length` microseconds if the server has restarted. Returns the remaining
-- time in milliseconds, which is zero or negative once the quarantine is over.
--
-- `epoch_key` stores the server's run_id and the time it was first seen.
return function(epoch_key, length, now)
  local info = redis.pcall('INFO', 'server')
  if type(info) == 'table' then
    error({err = 'NOINFO ' .. info.err})
  end
  local run_id = string.match(info, 'run_id:(%x+)')
  if not run_id then
    error({err = 'NOINFO the server has no run_id'})
  end
  local epoch = redis.call('GET', epoch_key)
  local known_id, since = string.match(epoch or '', '^(%x+) (%d+)$')
  since = tonumber(since or 0)
  if known_id ~= run_id or since > now then
    since = now
    redis.call('SET', epoch_key, run_id .. ' ' .. string.format('%.0f', now))
  end
  return math.ceil((length - (now - since)) / 1000)
end
