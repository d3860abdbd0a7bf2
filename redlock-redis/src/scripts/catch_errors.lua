-- Wraps every script; `script.rs` substitutes the body for the uppercase placeholder. Errors are
-- caught and returned as the reply, because older servers hide the code of an uncaught error.
local succeeded, result = pcall(function()
SCRIPT
end)
if succeeded then
  return result
end
-- Depending on the server, the error is either a table or a string.
return {err = type(result) == 'table' and result.err or tostring(result)}
