"""Prints the KV events that LMCache's own code makes for three prompts. See README.md."""

import dataclasses
import json
import os
import sys
from typing import Any
from unittest.mock import MagicMock

os.environ["VLLM_LOGGING_STREAM"] = "ext://sys.stderr"

import lmcache
import msgspec
import torch
from vllm.distributed.kv_events import BlockStored, KVEventBatch

CHUNK_TOKENS = 16

# Each prompt, and how many of its tokens LMCache holds already.
PROMPTS = [
    (list(range(53)), 0),
    (list(range(80)), 48),
    ([*range(16), *range(100, 140)], 16),
]


def in_process(algorithm: str) -> list[list[Any]]:
    from lmcache.inprocess.v1.cache_engine import LMCacheEngine
    from lmcache.inprocess.v1.config import LMCacheEngineConfig
    from lmcache.inprocess.v1.token_database import ChunkedTokenDatabase

    config = LMCacheEngineConfig.from_defaults(
        chunk_size=CHUNK_TOKENS, save_unfull_chunk=True, pre_caching_hash_algorithm=algorithm
    )
    metadata = MagicMock(kv_dtype=torch.float16, use_mla=False)
    engine = MagicMock(token_database=ChunkedTokenDatabase(config, metadata))
    engine._is_passive.return_value = False
    engine.is_frozen.return_value = False
    engine.stats_monitor.on_store_request().time_to_store.return_value = 0

    stores = []
    for tokens, held in PROMPTS:
        engine.kv_events = []
        LMCacheEngine.store(engine, tokens, mask=torch.arange(len(tokens)) >= held)
        stores.append(engine.kv_events)
    return stores


def main() -> None:
    # The compiled extensions move KV data, and have no part in the events.
    lmcache.device_ops = MagicMock()
    sys.modules["lmcache.lmcache_native"] = MagicMock()

    for algorithm in ["builtin", "sha256_cbor"]:
        for hour, events in enumerate(in_process(algorithm)):
            stores = [BlockStored(**dataclasses.asdict(event)) for event in events]
            payload = msgspec.msgpack.encode(KVEventBatch(ts=1.7e9 + 3600 * (hour + 1), events=stores))
            print(json.dumps({"algorithm": algorithm, "payload": payload.hex()}))


if __name__ == "__main__":
    main()
