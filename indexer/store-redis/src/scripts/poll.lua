-- Returns the current revision, if this is still the server that the epoch began on.
-- KEYS: meta, a key that does not exist
-- ARGV: the server's identity
-- Answer: {'same', epoch, revision, total, cp_total, cp_bytes, why writes are
--          refused or '', 1 if a checkpoint is due whatever the sizes,
--          the revision (or 0) and the hash of a checkpoint} or {'server'}
local server = ARGV[#ARGV]
local meta = redis.call('HMGET', KEYS[1],
  'epoch', 'revision', 'server', 'total', 'cp_total', 'cp_bytes', 'cp_due', 'cp_hash_at', 'cp_hash')
if not meta[1] or string.match(meta[3], '%S*') ~= server then return {'server'} end
-- Changes nothing, but is refused like any write: OOM, NOREPLICAS, MISCONF, READONLY.
local write = redis.pcall('SET', KEYS[2], '1', 'XX', 'EX', '60')
local refusal = type(write) == 'table' and write.err or ''
return {'same', meta[1], meta[2], meta[4], meta[5], meta[6], refusal,
  meta[7] or 0, meta[8] or 0, meta[9] or 0}
