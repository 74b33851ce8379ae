-- Appends a configuration.
-- KEYS: meta, stream
-- ARGV: origin, the configuration in force or '', the new one, its batch, the server's identity
-- Answer: 'done' or 'changed'
local server = ARGV[#ARGV]
local meta = redis.call('HMGET', KEYS[1], 'origin', 'configuration', 'server', 'revision', 'total')
if meta[1] ~= ARGV[1] or (meta[2] or '') ~= ARGV[2] or string.match(meta[3], '%S*') ~= server then
  return 'changed'
end
local revision = string.format('%.0f', tonumber(meta[4]) + 1)
local total = string.format('%.0f', tonumber(meta[5]) + #ARGV[4])
redis.call('XADD', KEYS[2], revision .. '-0', 'b', ARGV[4], 't', total)
redis.call('HSET', KEYS[1],
  'revision', revision, 'total', total, 'server', server, 'configuration', ARGV[3])
-- Earlier batches were applied under each process's own limit, so one copy must become the reference.
if not meta[2] and meta[5] ~= '0' then redis.call('HSET', KEYS[1], 'cp_due', 1) end
return 'done'
