-- Renews the checkpoint lease, and writes a piece.
-- KEYS: meta, the piece, the piece before it if there is one
-- ARGV: token, the lease's milliseconds, its end, epoch, the checkpoint's number, the piece
-- Answer: 'done' or 'epoch' | 'lease' | 'lost'
local meta = redis.call('HMGET', KEYS[1], 'epoch', 'cp_last')
if meta[1] ~= ARGV[4] then return 'epoch' end
if meta[2] ~= ARGV[5] then return 'lease' end
-- Nobody would find a piece that arrives after its checkpoint was discarded.
if KEYS[3] and redis.call('EXISTS', KEYS[3]) == 0 then return 'lost' end
-- The deletion lets this run in a full server too (memory.rs).
redis.call('HDEL', KEYS[1], 'lease')
redis.call('HSET', KEYS[1], 'lease', ARGV[1], 'lease_end', ARGV[3])
redis.call('SET', KEYS[2], ARGV[6])
return 'done'
