-- Renews the checkpoint lease, and writes a piece.
-- KEYS: lease, meta, the piece
-- ARGV: token, the lease's milliseconds, epoch, the checkpoint's number, the piece, its seconds
-- Answer: 0 if another checkpoint or epoch has begun; else 1
local meta = redis.call('HMGET', KEYS[2], 'epoch', 'cp_last')
if meta[1] ~= ARGV[3] or meta[2] ~= ARGV[4] then return 0 end
-- The deletion lets this run in a full server too (memory.rs).
redis.call('DEL', KEYS[1])
redis.call('SET', KEYS[1], ARGV[1], 'PX', ARGV[2])
redis.call('SET', KEYS[3], ARGV[5], 'EX', ARGV[6])
return 1
