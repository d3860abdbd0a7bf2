-- `script.rs` puts each script in place of the word in capitals. Its error becomes the reply, because old servers hide
-- the code of an uncaught error.
local succeeded, result = pcall(function()
SCRIPT
end)
if succeeded then
  return result
end
-- Depending on the server, the error is a table or a text.
return {err = type(result) == 'table' and result.err or tostring(result)}
