-- Returns a cached value, or nil. A client or a proxy could send a plain GET to a replica that lags.
return redis.call('GET', KEYS[1])
