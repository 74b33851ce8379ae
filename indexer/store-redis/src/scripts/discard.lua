-- Deletes pieces of a checkpoint, unless it is active. A writer that got no answer to its
-- activation cannot know that.
-- KEYS: meta, the pieces
-- ARGV: the checkpoint's number
if redis.call('HGET', KEYS[1], 'cp') == ARGV[1] then return end
for i = 2, #KEYS do redis.call('UNLINK', KEYS[i]) end
