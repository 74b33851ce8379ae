-- Returns the current revision, if this is still the server that the epoch began on.
-- KEYS: meta
-- ARGV: the server's identity
-- Answer: {'same', epoch, revision, total, cp_total, cp_bytes} or {'server'}
local server = ARGV[#ARGV]
local meta = redis.call('HMGET', KEYS[1],
  'epoch', 'revision', 'server', 'total', 'cp_total', 'cp_bytes')
if not meta[1] or meta[3] ~= server then return {'server'} end
return {'same', meta[1], meta[2], meta[4], meta[5], meta[6]}
