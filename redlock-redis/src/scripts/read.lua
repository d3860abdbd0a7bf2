-- Returns a cached value, or nil. This is a script because a client or proxy could route a plain
-- GET to a lagging replica.
return redis.call('GET', KEYS[1])
