-- Activates a checkpoint, and removes what it replaces.
-- KEYS: meta, stream, lease, loading, the pieces, the pieces of the checkpoint before
-- ARGV: token, epoch, number, revision, bytes, total, count of pieces, number of
--       the checkpoint before, its hash or '', the server's identity
-- Answer: 'done' or 'lease' | 'epoch' | 'older' | 'lost'
local last = 4 + tonumber(ARGV[7])
if redis.call('GET', KEYS[3]) ~= ARGV[1] then return 'lease' end
local meta = redis.call('HMGET', KEYS[1], 'epoch', 'revision', 'server', 'cp', 'cp_revision')
if meta[1] ~= ARGV[2] or string.match(meta[3], '%S*') ~= ARGV[#ARGV] then return 'epoch' end
if meta[4] ~= ARGV[8] or tonumber(meta[5]) >= tonumber(ARGV[4])
  or tonumber(meta[2]) < tonumber(ARGV[4]) then
  return 'older'
end
-- Pieces are written with a TTL, so that an abandoned checkpoint leaves nothing.
for i = 5, last do
  if redis.call('EXISTS', KEYS[i]) == 0 then return 'lost' end
end
for i = 5, last do redis.call('PERSIST', KEYS[i]) end
redis.call('HSET', KEYS[1], 'cp', ARGV[3], 'cp_revision', ARGV[4], 'cp_pieces', ARGV[7],
  'cp_bytes', ARGV[5], 'cp_total', ARGV[6])
if ARGV[9] ~= '' then
  redis.call('HSET', KEYS[1], 'cp_hash_at', ARGV[4], 'cp_hash', ARGV[9], 'cp_due', 0)
end
-- A process that catches up from the checkpoint before still needs the entries after that one.
local covered = redis.call('EXISTS', KEYS[4]) == 1 and meta[5] or ARGV[4]
redis.call('XTRIM', KEYS[2], 'MINID', string.format('%.0f-0', tonumber(covered) + 1))
for i = last + 1, #KEYS do redis.call('UNLINK', KEYS[i]) end
return 'done'
