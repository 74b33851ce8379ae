"""The tokens that engines compute, for each way of calling KVAtlas."""
