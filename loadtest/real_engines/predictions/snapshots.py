"""Two ingestors join a warm SGLang whose replay has turned over, and later miss its messages under traffic.

Each time, the engine's snapshot must make the index exact. The missed messages include a flush of the cache.
"""

import random
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial

from loadtest.harness.deployment import SCORERS
from loadtest.harness.engines import ADMIN_KEY, PAGE_TOKENS, SNAPSHOT_ENGINES
from loadtest.harness.model import MODEL
from loadtest.harness.processes import Server, ask, wait_for
from loadtest.real_engines.predictions.scenarios import Run, Scenario

PROMPTS_COMPARED = 100
# After the flush. The other compared prompts are from before it.
PROMPTS_KEPT = 70
SECONDS_TO_BECOME_EXACT = 5
SECONDS_FOR_THE_LAST_EVENTS = 2


@dataclass(frozen=True)
class Prompt:
    rank: int
    tokens: list[int]


@dataclass
class Client:
    engine: Server
    ranks: int
    prompts: list[Prompt] = field(default_factory=list)

    def cached_tokens(self, prompt: Prompt) -> int:
        body = {"model": MODEL, "prompt": prompt.tokens, "max_tokens": 1, "routed_dp_rank": prompt.rank}
        usage = ask(self.engine.address, "/v1/completions", body)["usage"]
        return int((usage.get("prompt_tokens_details") or {}).get("cached_tokens", 0))

    def send_new(self) -> None:
        tokens = random.choices(range(1_000, 40_000), k=4 * PAGE_TOKENS + 1)
        prompt = Prompt(len(self.prompts) % self.ranks, tokens)
        self.cached_tokens(prompt)
        self.prompts.append(prompt)

    def send_until(self, stop: threading.Event) -> None:
        while not stop.is_set():
            self.send_new()


def snapshots(run: Run, ranks: int) -> None:
    client = Client(run.engines[0], ranks)
    for _ in range(PROMPTS_COMPARED):
        client.send_new()
    ingestors = run.front_end.start_without_ingestors()

    join(run, ingestors, ranks, "at a warm engine")
    compare(run, client, client.prompts, "at a warm engine", hits_expected=PROMPTS_COMPARED)

    for ingestor in ingestors:
        ingestor.stop()
    ask(client.engine.address, "/flush_cache?timeout=30", {}, key=ADMIN_KEY)
    flushed, client.prompts = client.prompts[PROMPTS_KEPT:], []

    stop = threading.Event()
    with ThreadPoolExecutor() as pool:
        traffic = pool.submit(client.send_until, stop)
        try:
            wait_for("missed messages", lambda: len(client.prompts) > PROMPTS_KEPT and not exact_ranks())
            join(run, ingestors, ranks, "after lost messages")
        finally:
            stop.set()
        traffic.result()

    time.sleep(SECONDS_FOR_THE_LAST_EVENTS)
    # These were sent before the snapshot and after it.
    kept = client.prompts[: PROMPTS_KEPT // 2] + client.prompts[-PROMPTS_KEPT // 2 :]
    compare(run, client, flushed + kept, "after lost messages", hits_expected=PROMPTS_KEPT)
    run.expect_findings_to_end("at the end")


def exact_ranks() -> int:
    """At the scorer that has fewest."""
    listings = [ask(scorer, "/v1/endpoints").get("endpoints", []) for scorer in SCORERS]
    return min(sum(row["trust"] == "exact" for row in rows) for rows in listings)


def join(run: Run, ingestors: list[Server], ranks: int, when: str) -> None:
    began = time.monotonic()
    for ingestor in ingestors:
        ingestor.start()
    wait_for(f"{when}, all ranks exact", lambda: exact_ranks() == ranks, pause=0.05)

    seconds = time.monotonic() - began
    line = f"{when}: exact {seconds:.1f} s after the start of the ingestors"
    run.notes.append(line)
    run.expect(seconds <= SECONDS_TO_BECOME_EXACT, line)


def predicted_tokens(prompt: Prompt) -> int | None:
    """None if the prediction is not `exact`."""
    rows = ask(random.choice(SCORERS), "/v1/score", {"model": MODEL, "tokens": prompt.tokens}).get("endpoints", [])
    row = next((row for row in rows if row["rank"] == prompt.rank), None)
    if row is None:
        return 0
    return int(row["reusable_tokens"]) if row["trust"] == "exact" else None


def compare(run: Run, client: Client, prompts: list[Prompt], when: str, hits_expected: int) -> None:
    """All prompts are scored before the first is sent, so nothing can have been learned."""
    predictions = [predicted_tokens(prompt) for prompt in prompts]
    cached = [client.cached_tokens(prompt) for prompt in prompts]

    wrong = [pair for pair in zip(predictions, cached, strict=True) if pair[0] != pair[1]]
    hits = sum(tokens > 0 for tokens in cached)
    line = f"{when}: {len(prompts) - len(wrong)} of {len(prompts)} right and exact, {hits} hits"
    run.notes.append(line)
    run.expect(not wrong and hits == hits_expected, f"{line}; predicted and cached: {wrong}")


SCENARIOS = {name: Scenario((name,), partial(snapshots, ranks=ranks)) for ranks, name in SNAPSHOT_ENGINES.items()}
