-- Returns the current revision, if this is still the server that the epoch began on.
-- KEYS: meta, a key that does not exist
-- ARGV: the server's identity
-- Answer: {'same', epoch, revision, total, cp_total, cp_bytes, why writes are
--          refused or ''} or {'server'}
local server = ARGV[#ARGV]
local meta = redis.call('HMGET', KEYS[1],
  'epoch', 'revision', 'server', 'total', 'cp_total', 'cp_bytes')
if not meta[1] or meta[3] ~= server then return {'server'} end
-- Changes nothing, but is refused like any write: OOM, NOREPLICAS, MISCONF, READONLY.
local write = redis.pcall('SET', KEYS[2], '1', 'XX', 'EX', '60')
local refusal = type(write) == 'table' and write.err or ''
return {'same', meta[1], meta[2], meta[4], meta[5], meta[6], refusal}
