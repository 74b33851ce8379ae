-- Activates a checkpoint, removes what it replaces, and releases the lease.
-- Runs in a full server too (memory.rs).
-- KEYS: meta, stream, lease, the pieces, the pieces of the checkpoint before
-- ARGV: token, epoch, number, revision, bytes, total, count of pieces, number of
--       the checkpoint before, its hash or '', milliseconds without a further checkpoint,
--       the server's identity
-- Answer: 'done' or 'lease' | 'epoch' | 'older' | 'lost'
local last = 3 + tonumber(ARGV[7])
if redis.call('GET', KEYS[3]) ~= ARGV[1] then return 'lease' end
redis.call('DEL', KEYS[3])
local meta = redis.call('HMGET', KEYS[1], 'epoch', 'revision', 'server', 'cp', 'cp_revision', 'cp_total', 'origin')
if meta[1] ~= ARGV[2] or string.match(meta[3], '%S*') ~= ARGV[#ARGV] then return 'epoch' end
if meta[4] ~= ARGV[8] or tonumber(meta[5]) >= tonumber(ARGV[4])
  or tonumber(meta[2]) < tonumber(ARGV[4]) then
  return 'older'
end
-- Pieces are written with a TTL, so that an abandoned checkpoint leaves nothing.
for i = 4, last do
  if redis.call('EXISTS', KEYS[i]) == 0 then return 'lost' end
end
for i = 4, last do redis.call('PERSIST', KEYS[i]) end
redis.call('HSET', KEYS[1], 'cp', ARGV[3], 'cp_revision', ARGV[4], 'cp_pieces', ARGV[7],
  'cp_bytes', ARGV[5], 'cp_total', ARGV[6])
if ARGV[9] ~= '' then
  redis.call('HSET', KEYS[1], 'cp_hash_at', ARGV[4], 'cp_hash', ARGV[9], 'cp_due', 0)
end
-- A process that is behind reads on in the stream, unless this checkpoint would cost it less. So
-- the newest entries since the checkpoint before stay, up to about twice this one's size.
local entries = tonumber(ARGV[4]) - math.max(tonumber(meta[5]), tonumber(meta[7]))
local bytes = math.max(tonumber(ARGV[6]) - tonumber(meta[6]), 1)
local kept = math.floor(entries * math.min(2 * tonumber(ARGV[5]) / bytes, 1))
redis.call('XTRIM', KEYS[2], 'MINID', string.format('%.0f-0', tonumber(ARGV[4]) - kept + 1))
for i = last + 1, #KEYS do redis.call('UNLINK', KEYS[i]) end
if ARGV[10] ~= '0' then redis.call('SET', KEYS[3], 'pause', 'PX', ARGV[10]) end
return 'done'
