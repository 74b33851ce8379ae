"""Sends conversations to an engine on two nodes, by the gateway, Envoy and Pick, and judges where they went."""

import time
import uuid
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict
from pathlib import Path
from typing import Any

from loadtest.harness.conversations import OPENAI, SDK_ERRORS, Conversation, Usage, openai_usage, text
from loadtest.harness.front_end import OPERATORS, FrontEnd
from loadtest.harness.install import Installation
from loadtest.harness.processes import Failure, ask
from loadtest.harness.traffic import SECONDS_BETWEEN_TURNS
from loadtest.real_engines.multi_node.network import NODES
from loadtest.real_engines.multi_node.topologies import MODEL, Topology

USERS_AT_ONCE = 4
SHARES_OF_A_NODE = (0.4, 0.6)
EXACT_SHARE_MIN = 0.95


class PickedConversation(Conversation):
    """Asks Pick for an engine, and sends each turn there itself."""

    def _chat(self, body: dict[str, Any], streamed: bool) -> Usage:
        chat = chat_of(self)
        pick = ask(OPERATORS, "/v1/pick", {"chat": chat, "request_id": body["extra_headers"]["x-request-id"]})

        engine = OPENAI.with_options(base_url=f"http://{pick['endpoints'][0]['address']}/v1")
        usage = openai_usage(engine.chat.completions, chat | {"extra_headers": pick.get("headers")}, streamed)

        report = {"ticket": pick["ticket"], "event": "done", **asdict(usage)}
        ask(OPERATORS, "/v1/pick/report", {"reports": [report]})
        return usage


def check_topology(installation: Installation, kvatlas: Path, topology: Topology, conversations: int) -> bool:
    """Whether everything held. The later front ends join an engine that is warm."""
    front_end = FrontEnd(installation, kvatlas, [], installation.root / "run/nodes")
    flags = [f"--model={MODEL}={topology.model}", *(f"--endpoint={endpoint}" for endpoint in topology.endpoints)]
    violations = []
    try:
        topology.start()
        for name in ("gateway", "Envoy", "Pick"):
            front_end.start(envoy=name != "gateway", engine_flags=flags)
            violations += [f"{name}: {one}" for one in converse(name, front_end, topology.ranks, conversations)]
            for finding in front_end.findings():
                if not any(expected in finding for expected in topology.expected_findings):
                    violations.append(f"{name}: doctor: {finding}")
            front_end.stop()
    except SDK_ERRORS as error:
        raise Failure(f"a request has failed: {error!r}") from error
    finally:
        front_end.stop()
        topology.stop()

    for violation in violations:
        print(f"  NOT RIGHT: {violation}", flush=True)
    return not violations


def converse(name: str, front_end: FrontEnd, ranks: int, count: int) -> list[str]:
    """Two turns of each conversation. Prints the figures, and returns what is wrong."""

    def send(conversation: Conversation) -> tuple[int | None, int]:
        request_id = uuid.uuid4().hex[:12]
        cached = conversation.send_next_turn(request_id).cached_tokens
        return front_end.decision(request_id)["result"].get("predicted_tokens"), cached

    kind = PickedConversation if name == "Pick" else Conversation
    conversations = [kind("chat", MODEL, False, text(40)) for _ in range(count)]
    with ThreadPoolExecutor(USERS_AT_ONCE) as users:
        turns = list(users.map(send, conversations))
        time.sleep(SECONDS_BETWEEN_TURNS)
        by_rank = Counter(map(holding_rank, conversations))
        turns += users.map(send, conversations)

    exact = sum(predicted == cached for predicted, cached in turns)
    hits = sum(cached > 0 for _, cached in turns[count:])
    on_first_node = sum(by_rank[rank] for rank in range(ranks // len(NODES))) / count
    rows = ask(OPERATORS, "/v1/score", {"model": MODEL, "text": "x", "include_unmatched": True})["endpoints"]
    listed = sorted(row["rank"] for row in rows if row["trust"] == "exact")
    print(
        f"  {name}: conversations by rank {[by_rank[rank] for rank in range(ranks)]}, {hits} second turns hit,"
        f" {exact} of {len(turns)} predictions exact, ranks {listed} exact in Score",
        flush=True,
    )

    least, most = SHARES_OF_A_NODE
    checks = [
        (None not in by_rank, f"no rank is known to hold {by_rank[None]} conversations"),
        (least <= on_first_node <= most, f"the first node has {on_first_node:.0%} of the conversations"),
        (exact >= EXACT_SHARE_MIN * len(turns), "too few predictions are exact"),
        (listed == list(range(ranks)), "Score lacks a rank"),
    ]
    return [otherwise for holds, otherwise in checks if not holds]


def holding_rank(conversation: Conversation) -> int | None:
    """The rank whose own events have announced the conversation."""
    rows = ask(OPERATORS, "/v1/score", {"model": MODEL, "chat": chat_of(conversation)}).get("endpoints", [])
    best = max(rows, key=lambda row: row["reusable_tokens"], default=None)
    return best["rank"] if best and best["reusable_tokens"] else None


def chat_of(conversation: Conversation) -> dict[str, Any]:
    return {"model": MODEL, "messages": [{"role": "system", "content": conversation.system}, *conversation.messages]}
