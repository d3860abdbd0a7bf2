-- Fencing counters. `now` is the server's clock in microseconds. Each function returns the count.
-- TTLs are in milliseconds.
local counters = {}

local DAY = 86400000000
local MAX_SAFE_INTEGER = 9007199254740991

-- Returns false if there is no counter.
function counters.read(key)
  local stored = redis.call('GET', key)
  if stored and not string.match(stored, '^%d+$') then
    error({err = 'NOCOUNT the fencing counter is not a number'})
  end
  return stored and tonumber(stored)
end

local function write(key, count, ttl)
  redis.call('SET', key, string.format('%.0f', count), 'PX', string.format('%.0f', ttl))
  return count
end

-- Stores max(count, clock, hint) + 1, ignoring an implausible hint. The count alone isn't enough,
-- because it can be stale after a failover.
function counters.increment(key, count, hint, now, ttl)
  count = math.max(count or 0, now, hint <= now + DAY and hint or 0) + 1
  if count > MAX_SAFE_INTEGER then
    error({err = 'NOCOUNT the fencing counter has reached its maximum value'})
  end
  return write(key, count, ttl)
end

-- Stores max(count, fence), ignoring an implausible fence.
function counters.raise(key, count, fence, now, ttl)
  return write(key, math.max(count or now, fence <= now + 3 * DAY and fence or 0), ttl)
end

return counters
