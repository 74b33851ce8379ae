-- Takes the checkpoint lease, and allocates the next checkpoint's number.
-- KEYS: lease, meta
-- ARGV: token, milliseconds, the total of the checkpoint that is to be replaced
-- Answer: {0} if another has the lease or has replaced that checkpoint; else
--         {the checkpoint's number, the number and the piece count of the active one}
local holder = redis.call('GET', KEYS[1])
local active = redis.call('HMGET', KEYS[2], 'cp', 'cp_pieces', 'cp_total')
if (holder and holder ~= ARGV[1]) or active[3] ~= ARGV[3] then return {0} end
-- The deletion lets this run in a full server too (memory.rs).
redis.call('DEL', KEYS[1])
redis.call('SET', KEYS[1], ARGV[1], 'PX', ARGV[2])
return {redis.call('HINCRBY', KEYS[2], 'cp_last', 1), active[1], active[2]}
