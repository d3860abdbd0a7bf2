-- Sets a key to ARGV[1] for ARGV[2] milliseconds. Unlike a plain SET, a script can select its
-- database on a borrowed connection.
redis.call('SET', KEYS[1], ARGV[1], 'PX', ARGV[2])
return 'OK'
