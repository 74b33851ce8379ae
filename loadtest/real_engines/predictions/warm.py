"""Nine processes with an empty store join engines whose caches are full, and whose first events are gone.

Each engine serves the model under its own name, so that all of them get requests. Each way of sending has its own
system prompt, which the index must learn from the requests of that way alone.
"""

import random
import time
import uuid
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from loadtest.harness.conversations import Usage, text
from loadtest.harness.deployment import GATEWAYS, PICKERS, SCORERS
from loadtest.harness.engines import CACHE_TOKENS, WARM_ENGINES, WRAPPED_STEPS
from loadtest.harness.front_end import CLIENTS, OPERATORS
from loadtest.harness.processes import Server, ask, wait_for
from loadtest.harness.traffic import SECONDS_BETWEEN_TURNS, Turn
from loadtest.real_engines.predictions.scenarios import Run, Scenario

CHAT = "/v1/chat/completions"
CONVERSATIONS_TO_LEARN = 2
# For each engine and way, before the idle time and after it. Each has two turns.
CONVERSATIONS_COMPARED = 5
EXACT_SHARE_MIN = 0.95

Body = dict[str, Any]
# Sends a chat, and returns the predicted tokens and the engine's answer.
Way = Callable[[Run, Server, Body], tuple[int | None, Any]]


def score_only(run: Run, engine: Server, body: Body) -> tuple[int | None, Any]:
    rows = ask(random.choice(SCORERS), "/v1/score", {"model": engine.name, "chat": body})["endpoints"]
    predicted = next((row["reusable_tokens"] for row in rows if row["address"] == engine.address), 0)
    return predicted, ask(engine.address, CHAT, body)


def pick(run: Run, engine: Server, body: Body) -> tuple[int | None, Any]:
    picker = random.choice(PICKERS)
    picked = ask(picker, "/v1/pick", {"model": engine.name, "chat": body})
    chosen = picked["endpoints"][0]

    answer = ask(chosen["address"], CHAT, body)
    ask(picker, "/v1/pick/report", {"reports": [{"ticket": picked["ticket"], "event": "done"}]})
    return chosen["reusable_tokens"], answer


def through(proxies: list[str]) -> Way:
    def send(run: Run, engine: Server, body: Body) -> tuple[int | None, Any]:
        request_id = uuid.uuid4().hex[:12]
        answer = ask(random.choice(proxies), CHAT, body, headers={"x-request-id": request_id})
        return run.front_end.decision(request_id)["result"].get("predicted_tokens"), answer

    return send


# `Score` goes first, so that no picker's request has proven the engine's hashes for it.
WAYS: dict[str, Way] = {"Score": score_only, "gateway": through(GATEWAYS), "Pick": pick, "Envoy": through([CLIENTS])}


@dataclass
class Client:
    engine: Server
    way: str
    system: str
    messages: list[Body] = field(default_factory=list)
    # The predicted and the cached tokens of each request.
    results: list[tuple[int | None, int]] = field(default_factory=list)

    def next_body(self, question: str, *, is_new: bool) -> Body:
        if is_new:
            self.messages = [{"role": "system", "content": self.system}]
        else:
            self.messages.append({"role": "assistant", "content": text(2)})
        self.messages.append({"role": "user", "content": question})
        return {"model": self.engine.name, "messages": self.messages, "max_tokens": 1}

    def send(self, run: Run, *, is_new: bool) -> None:
        # A first question fills a block.
        body = self.next_body(text(26 if is_new else 4), is_new=is_new)
        predicted, answer = WAYS[self.way](run, self.engine, body)

        details = answer["usage"].get("prompt_tokens_details") or {}
        usage = Usage(answer["usage"]["prompt_tokens"], details.get("cached_tokens", 0))
        self.results.append((predicted, usage.cached_tokens))
        turn = Turn(
            answer["id"], "chat", False, self.engine.address, self.way, predicted, usage, time.monotonic(), None
        )
        run.traffic.turns.append(turn)


def warm(run: Run) -> None:
    clients = [Client(engine, way, f"{way}: {text(60)}") for way in WAYS for engine in run.engines]
    warm_up(run.engines, clients)
    run.front_end.start_replicated()
    wait_for("all engines up at the gateways", are_all_up)

    for _ in range(CONVERSATIONS_TO_LEARN):
        send_round(run, clients, is_new=True)
    for client in clients:
        predicted, cached = client.results[0]
        run.expect(cached > (predicted or 0), f"{client.engine.name}, {client.way}: nothing was left to learn")

    compare(run, clients, "at first")
    time.sleep(run.idle_seconds)
    compare(run, clients, f"after {run.idle_seconds:.0f} s")

    for row in ask(OPERATORS, "/v1/endpoints")["endpoints"]:
        run.notes.append(f"{row['model']}: {row['trust']}, {row['blocks']['gpu']} blocks, {row.get('learning')}")
    run.expect_findings_to_end("at the end")


def warm_up(engines: list[Server], clients: list[Client]) -> None:
    """Stores the system prompts, and fills the rest of each cache with more messages than a replay keeps."""
    # No new conversation begins with this word. No index could know what it shares with an old one.
    bodies = [client.next_body("Earlier", is_new=True) for client in clients]
    prompts = 2 * WRAPPED_STEPS
    for _ in range(2):
        for client, body in zip(clients, bodies, strict=True):
            ask(client.engine.address, CHAT, body)

        for engine in engines * (prompts // 2):
            tokens = random.choices(range(1_000, 40_000), k=CACHE_TOKENS // prompts)
            ask(engine.address, "/v1/completions", {"model": engine.name, "prompt": tokens, "max_tokens": 1})


def are_all_up() -> bool:
    return all(row.get("state") == "up" for picker in PICKERS for row in ask(picker, "/v1/pool")["endpoints"])


def send_round(run: Run, clients: list[Client], *, is_new: bool) -> None:
    time.sleep(SECONDS_BETWEEN_TURNS)
    for client in clients:
        client.send(run, is_new=is_new)


def compare(run: Run, clients: list[Client], when: str) -> None:
    for client in clients:
        client.results.clear()
    for is_new in [True, False] * CONVERSATIONS_COMPARED:
        send_round(run, clients, is_new=is_new)

    for client in clients:
        exact = sum(predicted == cached for predicted, cached in client.results)
        line = f"{when}, {client.engine.name}, {client.way}: {exact} of {len(client.results)} exact"
        run.notes.append(line)
        run.expect(exact >= EXACT_SHARE_MIN * len(client.results), f"{line}; predicted and cached: {client.results}")


SCENARIOS = {"warm": Scenario(WARM_ENGINES, warm)}
