-- Drops the entries that the active checkpoint covers, and makes the next one due if others remain.
-- Runs in a full server too (memory.rs).
-- KEYS: meta, stream
local meta = redis.call('HMGET', KEYS[1], 'cp_revision', 'total', 'cp_total')
if not meta[1] then return end
redis.call('XTRIM', KEYS[2], 'MINID', string.format('%.0f-0', tonumber(meta[1]) + 1))
if meta[2] ~= meta[3] then redis.call('HSET', KEYS[1], 'cp_due', 1) end
