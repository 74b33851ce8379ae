-- Activates a checkpoint, removes what it replaces, and releases the lease.
-- Runs in a full server too (memory.rs).
-- KEYS: meta, stream, the pieces, the pieces of the checkpoint before
-- ARGV: epoch, number, revision, bytes, total, count of pieces, number of the checkpoint before,
--       its hash or '', the milliseconds of a pause without checkpoints, its end,
--       the server's identity
-- Answer: 'done' or 'lease' | 'epoch' | 'older' | 'lost'
local last = 2 + tonumber(ARGV[6])
local meta = redis.call('HMGET', KEYS[1],
  'epoch', 'revision', 'server', 'cp', 'cp_revision', 'cp_total', 'origin', 'cp_last')
if meta[1] ~= ARGV[1] or string.match(meta[3], '%S*') ~= ARGV[#ARGV] then return 'epoch' end
if meta[8] ~= ARGV[2] then return 'lease' end
redis.call('HDEL', KEYS[1], 'lease', 'lease_end')
if meta[4] ~= ARGV[7] or tonumber(meta[5]) >= tonumber(ARGV[3])
  or tonumber(meta[2]) < tonumber(ARGV[3]) then
  return 'older'
end
for i = 3, last do
  if redis.call('EXISTS', KEYS[i]) == 0 then return 'lost' end
end
redis.call('HSET', KEYS[1], 'cp', ARGV[2], 'cp_revision', ARGV[3], 'cp_pieces', ARGV[6],
  'cp_bytes', ARGV[4], 'cp_total', ARGV[5])
if ARGV[8] ~= '' then
  redis.call('HSET', KEYS[1], 'cp_hash_at', ARGV[3], 'cp_hash', ARGV[8], 'cp_due', 0)
end
-- A process that is behind reads on in the stream, unless this checkpoint would cost it less. So
-- the newest entries since the checkpoint before stay, up to about twice this one's size.
local entries = tonumber(ARGV[3]) - math.max(tonumber(meta[5]), tonumber(meta[7]))
local bytes = math.max(tonumber(ARGV[5]) - tonumber(meta[6]), 1)
local kept = math.floor(entries * math.min(2 * tonumber(ARGV[4]) / bytes, 1))
redis.call('XTRIM', KEYS[2], 'MINID', string.format('%.0f-0', tonumber(ARGV[3]) - kept + 1))
for i = last + 1, #KEYS do redis.call('UNLINK', KEYS[i]) end
if ARGV[9] ~= '0' then
  redis.call('HSET', KEYS[1], 'lease', 'pause', 'lease_end', ARGV[10])
end
return 'done'
