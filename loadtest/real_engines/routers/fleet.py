"""The engines under the routers: vLLMs that this command starts, or the user's own."""

import json
from dataclasses import dataclass
from urllib.parse import urlsplit

from loadtest.harness.engines import FREE_PORTS, vllm
from loadtest.harness.install import Installation
from loadtest.harness.model import narrow_model
from loadtest.harness.processes import Failure, Server, ask, call, wait_for
from loadtest.real_engines.routers.figures import Counters, cache_config

NARROW_MODEL = "narrow"
FIRST_PORT = 8020
CACHE_BLOCKS = 258
CONTEXT_TOKENS = 6144
# A router that joins replays the end of the run before its own, and a short replay keeps that cheap.
REPLAY_MESSAGES = 64


@dataclass(frozen=True)
class EventSockets:
    events: str
    replay: str | None


@dataclass(frozen=True)
class Fleet:
    addresses: list[str]
    model: str
    tokenizer: str
    block_tokens: int
    # The sum over all engines.
    cache_tokens: int

    @staticmethod
    def at(addresses: list[str], tokenizer: str | None) -> "Fleet":
        """Asks running engines what they serve. The default tokenizer is the one that they have loaded."""
        caches = [cache_config(metrics(address)) for address in addresses]
        card = ask(addresses[0], "/v1/models")["data"][0]
        cache_tokens = sum(cache.blocks * cache.block_tokens for cache in caches)
        return Fleet(addresses, card["id"], tokenizer or card["root"], caches[0].block_tokens, cache_tokens)

    def counters(self) -> list[Counters]:
        return [Counters.of(metrics(address)) for address in self.addresses]

    def event_sockets(self) -> list[EventSockets]:
        return [event_sockets(address) for address in self.addresses]

    def empty_caches(self) -> None:
        for address in self.addresses:
            empty_cache(address)
            # vLLM publishes a reset only with its next request. This prompt is too short to be cached.
            ask(address, "/v1/completions", {"model": self.model, "prompt": "a", "max_tokens": 1})


def metrics(address: str) -> str:
    status, text = call(address, "/metrics")
    if status != 200 or "vllm:cache_config_info" not in text:
        raise Failure(f"{address}/metrics has no metrics of vLLM (status {status}): {text[:200]}")
    return str(text)


def empty_cache(address: str) -> None:
    def is_empty() -> bool:
        status, text = call(address, "/reset_prefix_cache", {})
        if status != 200:
            raise Failure(f"{address}/reset_prefix_cache answered {status}. Start vLLM with VLLM_SERVER_DEV_MODE=1.")
        # vLLM refuses while requests hold blocks. Older releases answer without a body.
        return not text or bool(json.loads(text)["success"])

    wait_for(f"the reset of the cache of {address}, which must have no other clients", is_empty)


def event_sockets(address: str) -> EventSockets:
    status, text = call(address, "/kv_event_sources")
    ranks = list(json.loads(text).values()) if status == 200 else []
    if len(ranks) != 1 or not ranks[0]["enable_kv_cache_events"]:
        raise Failure(
            f"{address}/kv_event_sources answered {status}: {text[:200]}. Expected the KV events of one rank. "
            "Start vLLM 0.31 or newer with --kv-events-config, or choose only routers that need no events."
        )

    def at_engine(socket: str) -> str:
        return f"tcp://{address.rpartition(':')[0]}:{urlsplit(socket).port}"

    replay = ranks[0].get("replay_endpoint")
    return EventSockets(at_engine(ranks[0]["endpoint"]), at_engine(replay) if replay else None)


def local_engines(installation: Installation, count: int, usage_details: bool) -> list[Server]:
    # These flags replace the prediction suite's. vllm-router needs the routes of --enable-scale-out for its token IDs.
    flags = f"""--load-format dummy --served-model-name {NARROW_MODEL} --enable-scale-out --disable-uvicorn-access-log
        --num-gpu-blocks-override {CACHE_BLOCKS} --max-model-len {CONTEXT_TOKENS}"""
    if not usage_details:
        flags += " --no-enable-prompt-tokens-details"

    events = {**FREE_PORTS, "buffer_steps": REPLAY_MESSAGES}
    model = narrow_model(installation, NARROW_MODEL)
    return [vllm(installation, f"routers-{n}", FIRST_PORT + n, events, flags, model=model) for n in range(count)]
