"""A client that calls as sgl-router does gets each engine's cached tokens, also after processes were killed.

sgl-router has no package. The client follows the source that the README beside this file names, and does not
use our `.proto` file.
"""

import hashlib
import random
import struct
from collections import Counter
from dataclasses import dataclass, field
from typing import Any

import grpc
from google.protobuf import empty_pb2, unknown_fields, wrappers_pb2

from loadtest.harness.deployment import SCORERS, SGL_ROUTER_PORTS
from loadtest.harness.engines import ADMIN_KEY, PAGE_TOKENS, SGL_ROUTER_ENGINES
from loadtest.harness.model import MODEL
from loadtest.harness.processes import Failure, Server, ask, call, wait_for
from loadtest.real_engines.predictions.scenarios import Run, Scenario

METHOD = "/kv_indexer.v1.KVIndexer/MatchExternalKvPrefix"
TIMEOUT_SECONDS = 0.1
# After any other status, the router fails its client's request.
ROUTED_BY_LOAD = {"UNAVAILABLE", "DEADLINE_EXCEEDED", "CANCELLED", "RESOURCE_EXHAUSTED", "OUT_OF_RANGE"}
# Together, the conversations overflow the engines' caches.
CONVERSATIONS = 20
SYSTEM_PROMPT = list(range(100, 140))


def page_hashes(tokens: list[int], page_tokens: int) -> list[int]:
    """The router also hashes a last page that is not full."""
    hashes, digest = [], b""
    for start in range(0, len(tokens), page_tokens):
        page = tokens[start : start + page_tokens]
        digest = hashlib.sha256(digest + struct.pack(f"<{len(page)}I", *page)).digest()
        hashes.append(int.from_bytes(digest[:8], "big", signed=True))
    return hashes


def numbered_fields(message: bytes) -> list[tuple[int, Any]]:
    fields = unknown_fields.UnknownFieldSet(empty_pb2.Empty.FromString(message))
    return [(one.field_number, one.data) for one in fields]


def match_prefix(channel: grpc.Channel, hashes: list[int]) -> dict[str, int]:
    """The matched pages by the workers' URLs. As in the router, the first match of a URL counts."""
    # Packed numbers in field 1 are encoded like bytes in field 1.
    request = wrappers_pb2.BytesValue(value=struct.pack(f"<{len(hashes)}q", *hashes))
    answer = channel.unary_unary(METHOD)(request.SerializeToString(), timeout=TIMEOUT_SECONDS)

    matches = [dict(numbered_fields(data)) for number, data in numbered_fields(answer) if number == 1]
    return {match[1].decode(): match[2] for match in reversed(matches)}


def matched_tokens(channel: grpc.Channel, tokens: list[int], page_tokens: int, counts: Counter[str]) -> Counter[str]:
    """By the engines' addresses. Asks again where the router would route by load, as on a busy machine."""

    def answers() -> list[dict[str, int]]:
        counts["calls"] += 1
        try:
            return [match_prefix(channel, page_hashes(tokens, page_tokens))]
        except grpc.RpcError as error:
            if error.code().name not in ROUTED_BY_LOAD:
                raise Failure(f"sgl-router would fail a request: {error}") from error
            counts[f"calls repeated after {error.code().name}"] += 1
            return []

    [pages] = wait_for("an answer for sgl-router", answers)
    return Counter({url.removeprefix("http://"): count * page_tokens for url, count in pages.items()})


@dataclass
class Conversation:
    tokens: list[int]
    # The tokens that each engine would hold without evictions.
    stored: Counter[str] = field(default_factory=Counter)


class Router:
    def __init__(self, run: Run) -> None:
        self._run = run
        self._random = random.Random(1)
        self._conversations = [Conversation(list(SYSTEM_PROMPT)) for _ in range(CONVERSATIONS)]
        self.counts: Counter[str] = Counter()

    def send(self, when: str, turns: int, scorer: int) -> None:
        with grpc.insecure_channel(SGL_ROUTER_PORTS[scorer]) as channel:
            for _ in range(turns):
                self._send_turn(when, channel, SCORERS[scorer])

    def _send_turn(self, when: str, channel: grpc.Channel, scorer: str) -> None:
        """The engine is a random one, so that short matches are compared too."""
        conversation = self._random.choice(self._conversations)
        engine = self._random.choice(self._run.engines)
        tokens = conversation.tokens
        tokens += self._random.choices(range(200, 20_000), k=self._random.randint(8, 32))

        by_hashes = self._matched_tokens(channel, engine, tokens)
        query = {"model": MODEL, "tokens": tokens, "candidates": [engine.address]}
        by_tokens = sum(row["reusable_tokens"] for row in ask(scorer, "/v1/score", query)["endpoints"])
        answer = ask(engine.address, "/generate", {"input_ids": tokens, "sampling_params": {"max_new_tokens": 1}})
        cached = answer["meta_info"]["cached_tokens"]

        is_exact = by_hashes == by_tokens == cached
        self._run.expect(is_exact, f"{when}: {cached} cached tokens, {by_hashes} by hashes and {by_tokens} by tokens")
        self.counts["turns"] += 1
        self.counts["exact"] += is_exact
        self.counts["hits beyond the system prompt"] += cached > len(SYSTEM_PROMPT)
        self.counts["after an eviction"] += cached < conversation.stored[engine.name]

        # This takes the place of a user's pause between turns.
        stored = conversation.stored[engine.name] = len(tokens) - len(tokens) % PAGE_TOKENS
        wait_for(
            f"{when}, a turn's events", lambda: self._matched_tokens(channel, engine, tokens) == stored, pause=0.05
        )

    def _matched_tokens(self, channel: grpc.Channel, engine: Server, tokens: list[int]) -> int:
        return matched_tokens(channel, tokens, PAGE_TOKENS, self.counts)[engine.address]


def is_leader(server: Server) -> bool:
    return "\nkvatlas_store_raft_leader 1\n" in call(server.address, "/metrics")[1]


def sgl_router(run: Run) -> None:
    servers = run.front_end.start_for_sgl_router()
    for engine in run.engines:
        ask(engine.address, "/flush_cache", {}, key=ADMIN_KEY)
    wait_for("exact engines", lambda: all(run.front_end.trust(engine) == "exact" for engine in run.engines))

    router = Router(run)
    router.send("at first", 80, scorer=0)
    run.expect_findings_to_end("before the kills")

    leader = wait_for("the store's leader", lambda: next(filter(is_leader, servers.values()), None))
    leader.stop()
    servers["scorer-1"].stop()
    router.send("after a scorer and the leader were killed", 80, scorer=1)

    servers["scorer-1"].start()
    servers["scorer-1"].wait_until_ready()
    router.send("at the restarted scorer", 40, scorer=0)

    run.notes.append(", ".join(f"{count} {what}" for what, count in router.counts.items()))
    run.expect(router.counts["after an eviction"], "no prefix was evicted, so evictions were not tried")


SCENARIOS = {"sgl-router": Scenario(SGL_ROUTER_ENGINES, sgl_router)}
