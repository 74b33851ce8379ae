-- Deletes pieces of a checkpoint, unless it is active. A writer that got no answer to its
-- activation cannot know that.
-- KEYS: meta, the pieces
-- ARGV: the checkpoint's number
-- Answer: how many pieces were deleted
if redis.call('HGET', KEYS[1], 'cp') == ARGV[1] then return 0 end
local deleted = 0
for i = 2, #KEYS do deleted = deleted + redis.call('UNLINK', KEYS[i]) end
return deleted
