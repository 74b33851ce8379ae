"""Chats behind a long system prompt, whose later turns must find their chunks in LMCache.

The connector looks up and stores chunks from the end of the engine's own hit on. So it never announces a system prompt
again while the engine's own cache has it, and the index cannot link the chunks behind that prompt.
"""

import random
import time
import uuid
from dataclasses import dataclass
from typing import Any

from loadtest.harness.front_end import CLIENTS, OPERATORS
from loadtest.harness.model import MODEL
from loadtest.harness.processes import ask, wait_for
from loadtest.harness.traffic import SECONDS_BETWEEN_TURNS
from loadtest.real_engines.predictions.lmcache_engines import CHUNK_TOKENS, LOG_RECORDS, Node, nodes, start_nodes
from loadtest.real_engines.predictions.scenarios import Run, Scenario

CHATS = 40
FOUND_MIN = 36
SYSTEM_TOKENS = 530
QUESTION_TOKENS = 800
# These complete no further chunk.
LATER_TOKENS = 40
# If a request ends while the server stores its chunks, LMCache may announce the first of them without a parent.
REPLY_TOKENS = 8
# The time for the events of an engine's step to reach the index.
SECONDS_FOR_EVENTS = 1

Prompt = list[int]


@dataclass(frozen=True)
class LaterTurn:
    # `Score`'s match at the engine that served the turn.
    trust: str
    matched_tokens: int
    # The gateway's prediction.
    predicted_tokens: int | None
    cached_tokens: int


def lmcache(run: Run) -> None:
    """The scenario starts the engines itself, because each needs its server first."""
    pool = nodes(run.installation)
    try:
        start_nodes(pool)
        play(run, pool)
    finally:
        for node in pool:
            node.engine.stop()
            node.server.stop()


def play(run: Run, pool: list[Node]) -> None:
    run.front_end.start(engine_flags=[word for node in pool for word in ("--endpoint", node.engine.address)])
    for node in pool:
        run.wait_until_up(node.engine)

    undisturbed(run, pool)
    bare_reset(run, pool)
    emptied_servers(run, pool)
    emptied_by_commands(run, pool, ["pause"], ["resume"])
    restarted_engine(run, pool)
    emptied_by_commands(run, pool, ["reset", "--offloaded"])


def undisturbed(run: Run, pool: list[Node]) -> None:
    """The second round of chats makes the servers evict."""
    system = system_prompt_at_all(pool)
    turns = later_turns(run, pool, system) + later_turns(run, pool, system)

    exact = sum(turn.trust == "exact" and turn.predicted_tokens == turn.cached_tokens for turn in turns)
    run.notes.append(f"undisturbed: {exact} of {len(turns)} later turns were `exact`, and predicted exactly")
    run.expect(exact == len(turns), "undisturbed: a turn was not `exact`, or not predicted exactly")
    expect_found(run, "undisturbed", turns)

    stored = len(turns) * (QUESTION_TOKENS // CHUNK_TOKENS)
    run.expect(sum(node.chunks() for node in pool) < stored, "no chunk was evicted, so evictions were not tried")
    run.expect_no_findings("undisturbed")


def bare_reset(run: Run, pool: list[Node]) -> None:
    """The servers keep their chunks, and the engines would not announce them again."""
    held = prompts_at_all(pool)
    run.front_end.pool("reset")
    publish_events(pool)

    kept = right = 0
    for node, prompt in held:
        matched = matches(pool, prompt)[node.engine.address]["reusable_tokens"]
        kept += matched == whole_chunks(len(prompt))
        right += matched == complete(node.engine.address, prompt)

    run.notes.append(f"after `pool reset`: `Score` had the chunks of {kept} of {len(held)} prompts, {right} exactly")
    run.expect(kept == right == len(held), "after `pool reset`: `Score` has lost chunks, or was wrong")


def emptied_servers(run: Run, pool: list[Node]) -> None:
    system = system_prompt_at_all(pool)
    for node in pool:
        ask(node.server.address, "/cache/clear", {})
    publish_events(pool)

    expect_found(run, "after the servers' emptying", later_turns(run, pool, system))


def restarted_engine(run: Run, pool: list[Node]) -> None:
    """The server keeps the system prompt, but its log has moved past it."""
    system = system_prompt_at_all(pool)
    engine = pool[0].engine
    for _ in range(LOG_RECORDS):
        complete(engine.address, system + tokens(CHUNK_TOKENS))

    engine.stop()
    run.wait_for_trust(engine, "suspect")
    start_nodes(pool)
    run.wait_until_up(engine)
    cached = complete(engine.address, system)
    run.expect(cached == whole_chunks(SYSTEM_TOKENS), "the restarted engine's server has lost the system prompt")
    wait_for("the restart is noticed", lambda: run.front_end.trust(engine) != "suspect")

    expect_found(run, "after an engine's restart", later_turns(run, pool, system))


def emptied_by_commands(run: Run, pool: list[Node], *commands: list[str]) -> None:
    """Nothing may be left that old weights have computed, and an engine without waiting chunks is `exact` again."""
    when = f"after `pool {' '.join(commands[0])}`"
    held = prompts_at_all(pool)
    before = sum(node.chunks() for node in pool)
    for command in commands:
        run.front_end.pool(*command)
    for node in pool:
        run.wait_until_up(node.engine)
    publish_events(pool)

    left = sum(node.chunks() for node in pool)
    trusts = [run.front_end.trust(node.engine) for node in pool]
    matched = sum(matches(pool, prompt)[node.engine.address]["reusable_tokens"] > 0 for node, prompt in held)
    hits = sum(complete(node.engine.address, prompt) > 0 for node, prompt in held)
    run.notes.append(
        f"{when}: the servers had {left} of {before} chunks. Of {len(held)} earlier prompts, "
        f"{matched} had a match and {hits} a hit. The engines were {' and '.join(map(str, trusts))}"
    )
    run.expect(left == matched == hits == 0, f"{when}: chunks are left in a server or in the index")
    run.expect(set(trusts) == {"exact"}, f"{when}: an engine is not `exact`")
    run.expect_findings_to_end(when)


def later_turns(run: Run, pool: list[Node], system: Prompt) -> list[LaterTurn]:
    """Opens chats through the gateway, and then continues them in another order."""
    prompts = [system + tokens(QUESTION_TOKENS) for _ in range(CHATS)]
    for prompt in prompts:
        complete(CLIENTS, prompt)
    time.sleep(SECONDS_BETWEEN_TURNS)
    publish_events(pool)

    random.shuffle(prompts)
    return [later_turn(run, pool, prompt + tokens(LATER_TOKENS)) for prompt in prompts]


def later_turn(run: Run, pool: list[Node], prompt: Prompt) -> LaterTurn:
    rows = matches(pool, prompt)
    request_id = uuid.uuid4().hex[:12]
    cached = complete(CLIENTS, prompt, request_id)
    result = run.front_end.decision(request_id)["result"]

    # A turn that misses stores chunks, which can evict others.
    if cached < whole_chunks(len(prompt)):
        time.sleep(SECONDS_FOR_EVENTS)
        publish_events(pool)

    row = rows[result["served_by"]]
    return LaterTurn(row["trust"], row["reusable_tokens"], result.get("predicted_tokens"), cached)


def expect_found(run: Run, when: str, turns: list[LaterTurn]) -> None:
    found = sum(turn.cached_tokens >= whole_chunks(SYSTEM_TOKENS + QUESTION_TOKENS) for turn in turns)
    exact = [turn for turn in turns if turn.trust == "exact"]
    wrong = [turn for turn in exact if turn.matched_tokens != turn.cached_tokens]

    run.notes.append(
        f"{when}: {found} of {len(turns)} later turns found their chunks. "
        f"{len(exact)} matches were `exact`, and {len(wrong)} of these were wrong"
    )
    run.expect(found * CHATS >= FOUND_MIN * len(turns), f"{when}: fewer than {FOUND_MIN} of {CHATS} found their chunks")
    run.expect(not wrong, f"{when}: `exact` matches were wrong, such as {wrong[:1]}")


def system_prompt_at_all(pool: list[Node]) -> Prompt:
    system = tokens(SYSTEM_TOKENS)
    for node in pool:
        complete(node.engine.address, system)
    publish_events(pool)
    return system


def prompts_at_all(pool: list[Node]) -> list[tuple[Node, Prompt]]:
    """Stores a few new prompts at each engine."""
    held = [(node, tokens(QUESTION_TOKENS)) for node in pool * 5]
    for node, prompt in held:
        complete(node.engine.address, prompt)
    publish_events(pool)
    return held


def publish_events(pool: list[Node]) -> None:
    """vLLM publishes a reset and its server's events only with a step. These prompts are shorter than a block."""
    for node in pool:
        complete(node.engine.address, tokens(3))
    time.sleep(SECONDS_FOR_EVENTS)


def matches(pool: list[Node], prompt: Prompt) -> dict[str, Any]:
    """`Score`'s rows, by the engines' addresses."""
    query = {"model": MODEL, "tokens": prompt, "candidates": [node.engine.address for node in pool]}
    return {row["address"]: row for row in ask(OPERATORS, "/v1/score", query)["endpoints"]}


def complete(address: str, prompt: Prompt, request_id: str | None = None) -> int:
    """Returns the cached tokens."""
    body = {"model": MODEL, "prompt": prompt, "max_tokens": REPLY_TOKENS, "ignore_eos": True}
    answer = ask(address, "/v1/completions", body, headers={"x-request-id": request_id} if request_id else {})
    details = answer["usage"].get("prompt_tokens_details") or {}
    return int(details.get("cached_tokens", 0))


def tokens(count: int) -> Prompt:
    return random.choices(range(1_000, 40_000), k=count)


def whole_chunks(length: int) -> int:
    """The tokens of a prompt's whole chunks."""
    return length // CHUNK_TOKENS * CHUNK_TOKENS


SCENARIOS = {"vllm-lmcache": Scenario((), lmcache)}
