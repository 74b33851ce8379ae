-- Takes the checkpoint lease, and allocates the next checkpoint's number.
-- KEYS: meta
-- ARGV: token, the lease's milliseconds, its end, the total of the checkpoint that is to be replaced
-- Answer: {0} if another has the lease or has replaced that checkpoint; else
--         {the checkpoint's number, the number and the piece count of the active one}
local meta = redis.call('HMGET', KEYS[1], 'cp', 'cp_pieces', 'cp_total', 'lease', 'lease_end')
local duration = tonumber(ARGV[2])
local left = tonumber(meta[5] or 0) - (tonumber(ARGV[3]) - duration)
-- An end in the far future means that the server's clock was set back.
local is_held = left > 0 and left < 2 * duration
if (is_held and meta[4] ~= ARGV[1]) or meta[3] ~= ARGV[4] then return {0} end
-- The deletion lets this run in a full server too (memory.rs).
redis.call('HDEL', KEYS[1], 'lease')
redis.call('HSET', KEYS[1], 'lease', ARGV[1], 'lease_end', ARGV[3])
return {redis.call('HINCRBY', KEYS[1], 'cp_last', 1), meta[1], meta[2]}
