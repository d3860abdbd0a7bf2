-- Surrounds every script, and returns the error that it raises. Old servers hide the code of an error that is not
-- caught. Depending on the server, `pcall` gives a text or a table.
local succeeded, result = pcall(function()
SCRIPT
end)
if succeeded or type(result) == 'table' then
  return result
end
return {err = result}
