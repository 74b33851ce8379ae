"""KVAtlas beside other routers."""
