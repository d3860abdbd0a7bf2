-- Wraps every script; `script.rs` substitutes the body for the uppercase placeholder.
--
-- The first argument is a request ID, which the body doesn't see. Returns that ID and the body's
-- result, so that the client can verify that the reply is its own. If the result is the string 'OK',
-- returns only the ID, which is much cheaper to encode and parse than an array.
local request_id = table.remove(ARGV, 1)

-- On a borrowed connection, the ID is followed by `@` and the database to use. A script's SELECT
-- doesn't affect the connection. If it's denied, the application can't have switched either.
local separator = string.find(request_id, '@', 1, true)
if separator then
  redis.pcall('SELECT', string.sub(request_id, separator + 1))
  request_id = string.sub(request_id, 1, separator - 1)
end

-- Errors are caught and returned, because older servers hide the code of an uncaught error.
local succeeded, result = pcall(function()
SCRIPT
end)
-- Depending on the server, an error is either a table or a string.
local err = type(result) == 'table' and result.err
if err or not succeeded then
  return {err = err or tostring(result)}
end
if result == 'OK' then
  return request_id
end
return {request_id, result or false} -- nil would end the array
