"""Drives python-redis-lock by evaluating each line of stdin and printing the result."""

import sys

import redis
import redis_lock

# Disable the socket timeout, since the server sends nothing while a client waits for a lock.
client = redis.StrictRedis(port=int(sys.argv[1]), socket_timeout=None)
names = {"client": client, "redis_lock": redis_lock}
names["lock"] = eval(f"redis_lock.Lock(client, 'r', {sys.argv[2]})", names)

for line in sys.stdin:
    try:
        result = repr(eval(line, names))
    except Exception as error:
        result = f"raised {type(error).__name__}"
    print(result, flush=True)
