"""Records two vLLMs with a CPU, a `p2p` and an `fs` tier, for the test that holds the simulator to them.

target/live/venv/bin/python -m loadtest.real_engines.predictions.record_tiers target/live \\
    > testdata/vllm/experiments/tiers.jsonl
"""

import base64
import json
import os
import re
import shutil
import sys
import time
import uuid
from collections import Counter
from pathlib import Path
from typing import Any

import zmq

from loadtest.harness.engines import fs_tier, tier_folder, with_tiers
from loadtest.harness.install import Installation
from loadtest.harness.model import MODEL
from loadtest.harness.processes import Server, ask, call

FLAGS = "--prefix-caching-hash-algo sha256_cbor --num-gpu-blocks-override 9 --max-model-len 224"
CPU_BLOCKS = 12
COUNTERS = re.compile(
    r"^vllm:(prompt_tokens(?:_cached)?_by_source|(?:external_)?prefix_cache_(?:hits|queries))_total"
    r'\{.*?(?:source="(\w+)")?\} (\S+)$',
    re.MULTILINE,
)
A, B = 0, 1
# A prompt is its first token and its length, and counts up. `source` is the engine that the request names.
STEPS: list[dict[str, Any]] = [
    {"note": "computed", "engine": A, "prompt": [100, 100]},
    {"note": "read from the folder", "engine": B, "prompt": [100, 140]},
    {"note": "the reply fills a block", "engine": A, "prompt": [300, 94], "reply_tokens": 4},
    {"action": "empty the folder"},
    {"note": "fetched", "engine": B, "prompt": [300, 130], "source": A},
    {"note": "partly held, partly fetched", "engine": A, "prompt": [100, 170], "source": B},
    {"note": "the source lacks it", "engine": B, "prompt": [500, 170], "source": A},
    {"action": "reset", "engine": A},
    {"note": "from the CPU tier after a reset", "engine": A, "prompt": [100, 140]},
    {"note": "whole blocks, again", "engine": A, "prompt": [100, 128]},
    {"note": "whole blocks, at the source and in the folder", "engine": A, "prompt": [500, 96], "source": B},
    {"note": "evicts from both", "engine": A, "prompt": [700, 200]},
    {"action": "empty the folder"},
    {"note": "what the CPU tier has kept", "engine": A, "prompt": [100, 170]},
    {"note": "names itself", "engine": B, "prompt": [900, 70], "source": B},
    {"action": "kill", "engine": A},
    {"note": "the first after the source's death", "engine": B, "prompt": [1100, 70], "source": A},
    {"note": "the second after it", "engine": B, "prompt": [1300, 70], "source": A},
]


def counters(engine: Server) -> Counter[str]:
    found = COUNTERS.findall(call(engine.address, "/metrics")[1])
    return Counter({f"{name} {source}".strip(): round(float(value)) for name, source, value in found})


def complete(step: dict[str, Any], engines: list[Server]) -> dict[str, Any]:
    engine, (first, length) = engines[step["engine"]], step["prompt"]
    body = {"model": MODEL, "prompt": list(range(first, first + length)), "max_tokens": step.get("reply_tokens", 1)}
    body |= {"temperature": 0, "ignore_eos": True, "return_token_ids": True}
    if "source" in step:
        host = engines[step["source"]].address.split(":")[0]
        source = {"kv_request_id": str(uuid.uuid4()), "remote_host": host, "remote_port": 5710}
        body["kv_transfer_params"] = {"remote_kv_source": source}
    before, began = counters(engine), time.monotonic()
    answer = ask(engine.address, "/v1/completions", body)
    return {
        "seconds": round(time.monotonic() - began, 1),
        "reply": answer["choices"][0]["token_ids"],
        "cached_tokens": (answer["usage"]["prompt_tokens_details"] or {}).get("cached_tokens", 0),
        "counters": counters(engine) - before,
    }


def messages(socket: Any) -> list[str]:
    payloads = []
    while socket.poll(1000):
        payloads.append(base64.b64encode(socket.recv_multipart()[2]).decode())
    return payloads


def record(installation: Installation, engines: list[Server]) -> None:
    sockets = [zmq.Context.instance().socket(zmq.SUB) for _ in engines]
    for engine, socket in zip(engines, sockets, strict=True):
        engine.wait_until_ready()
        socket.subscribe(b"")
        socket.connect(ask(engine.address, "/kv_event_sources")["0"]["endpoint"])
        messages(socket)
    for step in STEPS:
        match step.get("action"):
            case "empty the folder":
                for file in tier_folder(installation).rglob("*.bin"):
                    file.unlink()
            case "reset":
                ask(engines[step["engine"]].address, "/reset_prefix_cache", {})
            case "kill":
                engines[step["engine"]].stop()
            case _:
                step |= complete(step, engines)
        print(json.dumps(step | {"messages": [messages(socket) for socket in sockets]}), flush=True)


def main() -> None:
    installation = Installation(Path(sys.argv[1]).resolve())
    shutil.rmtree(tier_folder(installation), ignore_errors=True)
    os.environ["PYTHONHASHSEED"] = "42"
    engines = with_tiers(installation, "recorded", 8012, [{"type": "p2p"}, fs_tier(installation)], CPU_BLOCKS, FLAGS)
    try:
        for engine in engines:
            engine.start()
        record(installation, engines)
    finally:
        for engine in engines:
            engine.stop()


if __name__ == "__main__":
    main()
