-- Appends a configuration. The first one waits until no process of an older release has
-- answered a challenge: a mark after meta's `server`, which makes such a process begin an epoch.
-- KEYS: meta, stream
-- ARGV: origin, the configuration in force or '', the new one, its batch,
--       `1` if no challenge is needed, now, how long a challenge lasts, the pause after one
--       (milliseconds), the server's identity
-- Answer: 'done' or 'changed' | 'waiting'
local server = ARGV[#ARGV]
local meta = redis.call('HMGET', KEYS[1],
  'origin', 'configuration', 'server', 'revision', 'total', 'challenged')
if meta[1] ~= ARGV[1] or (meta[2] or '') ~= ARGV[2] or string.match(meta[3], '%S*') ~= server then
  return 'changed'
end
if not meta[2] and ARGV[5] ~= '1' then
  local since = tonumber(ARGV[6]) - tonumber(meta[6] or 0)
  if meta[3] == server then
    if since >= tonumber(ARGV[8]) then
      redis.call('HSET', KEYS[1], 'server', server .. ' ?', 'challenged', ARGV[6])
    end
    return 'waiting'
  end
  if since < tonumber(ARGV[7]) then return 'waiting' end
end
local revision = string.format('%.0f', tonumber(meta[4]) + 1)
local total = string.format('%.0f', tonumber(meta[5]) + #ARGV[4])
redis.call('XADD', KEYS[2], revision .. '-0', 'b', ARGV[4], 't', total)
redis.call('HSET', KEYS[1],
  'revision', revision, 'total', total, 'server', server, 'configuration', ARGV[3])
-- Earlier batches were applied under each process's own limit, so one copy must become the reference.
if not meta[2] and meta[5] ~= '0' then redis.call('HSET', KEYS[1], 'cp_due', 1) end
return 'done'
