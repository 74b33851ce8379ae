-- Takes or renews the checkpoint lease, and allocates the next checkpoint's number.
-- KEYS: lease, meta
-- ARGV: token, milliseconds, `1` to ask for a number
-- Answer: {0} if another has it; else {1}, or {the checkpoint's number, the number
--         and the piece count of the active one}
local holder = redis.call('GET', KEYS[1])
if holder and holder ~= ARGV[1] then return {0} end
redis.call('SET', KEYS[1], ARGV[1], 'PX', ARGV[2])
if ARGV[3] ~= '1' then return {1} end
local before = redis.call('HMGET', KEYS[2], 'cp', 'cp_pieces')
return {redis.call('HINCRBY', KEYS[2], 'cp_last', 1), before[1], before[2]}
