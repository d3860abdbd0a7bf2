-- Returns the server's time in microseconds. Must be called before the first write.
return function()
  if redis.replicate_commands then
    redis.replicate_commands()
  end
  local time = redis.pcall('TIME')
  if time.err then
    error({err = 'NOTIME ' .. time.err})
  end
  return time[1] * 1000000 + time[2]
end
