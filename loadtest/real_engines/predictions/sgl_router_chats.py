"""sgl-router's call finds the engine of a chat: with data-parallel ranks, at warm engines, and after lost messages.

No prompt is scored by its tokens, because the index would learn the system prompt from that.
"""

import random
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial

import grpc

from loadtest.harness.deployment import SCORERS, SGL_ROUTER_PORTS
from loadtest.harness.engines import (
    ADMIN_KEY,
    PAGE_TOKENS,
    RANKS,
    SGL_ROUTER_ENGINES_WITH_RANKS,
    SGL_ROUTER_WARM_ENGINES,
)
from loadtest.harness.processes import Failure, Server, ask, start_all, wait_for
from loadtest.real_engines.predictions.scenarios import Run, Scenario
from loadtest.real_engines.predictions.sgl_router import SYSTEM_PROMPT, matched_tokens

FOUND_SHARE_MIN = 0.95
# If a chat's newest turns are evicted, only pages from before the loss may be left, which prove nothing.
FOUND_SHARE_AFTER_LOSS_MIN = 0.85
# Together, they overflow a rank's cache.
CHATS_PER_RANK = 7
# A new chat replaces a longer one.
CHAT_TOKENS_MAX = 600
SECONDS_FOR_EVENTS = 3
LOSSES = 3
TURNS_PER_LOSS = 10


@dataclass
class Chat:
    """It stays at one rank, as with a session ID and the router's `--dp-aware`."""

    engine: Server
    rank: int
    tokens: list[int] = field(default_factory=lambda: list(SYSTEM_PROMPT))
    # Whether the index has had the events of its last turn, and has lost no message since.
    is_announced: bool = False
    # Whether the index listed it from its first page on when a message was lost.
    may_be_listed_after_eviction: bool = False


class Chats:
    def __init__(self, run: Run, page_tokens: int, ranks: int = 1) -> None:
        self._run = run
        self._page_tokens = page_tokens
        self._random = random.Random(1)
        self.chats = [
            Chat(engine, rank) for engine in run.engines for rank in range(ranks) for _ in range(CHATS_PER_RANK)
        ]

    def send(self, when: str, turns: int, scorer: int = 0, share_min: float = FOUND_SHARE_MIN) -> None:
        counts: Counter[str] = Counter()
        with grpc.insecure_channel(SGL_ROUTER_PORTS[scorer]) as channel:
            for _ in range(turns):
                self._send_turn(when, channel, counts)

        self._run.notes.append(f"{when}: " + ", ".join(f"{count} {what}" for what, count in counts.items()))
        found, later = counts["later turns found"], counts["later turns"]
        self._run.expect(found >= share_min * later > 0, f"{when}: {found} of {later} later turns were found")
        self._run.expect(counts["after an eviction"], f"{when}: no prefix was evicted")

    def send_unheard(self, turns: int) -> None:
        """Sends turns whose events the index may miss."""
        for _ in range(turns):
            chat = self._next_chat()
            self._add_turn(chat)
            generate(chat)
        for chat in self.chats:
            chat.is_announced = False

    def _send_turn(self, when: str, channel: grpc.Channel, counts: Counter[str]) -> None:
        chat = self._next_chat()
        earlier = len(chat.tokens)
        self._add_turn(chat)
        matches = partial(matched_tokens, channel, chat.tokens, self._page_tokens, counts)

        others = matches()
        claimed = others.pop(chat.engine.address, 0)
        longest_other = max(others.values(), default=0)
        cached = generate(chat)

        counts["turns"] += 1
        counts["exact"] += claimed == cached
        counts["after an eviction"] += cached < earlier - earlier % self._page_tokens
        if cached > len(SYSTEM_PROMPT):
            kind = "later turns" if chat.is_announced else "first turns after a loss"
            counts[kind] += 1
            counts[f"{kind} found"] += claimed > longest_other

        self._run.expect(longest_other <= len(SYSTEM_PROMPT), f"{when}: {longest_other} tokens at another engine")
        if claimed > cached and chat.may_be_listed_after_eviction:
            counts["too long after a lost eviction, without a gap"] += 1
        else:
            self._run.expect(claimed <= cached, f"{when}: {claimed} tokens were claimed, and {cached} cached")

        # This takes the place of a user's pause between turns.
        with suppress(Failure):
            wait_for("a turn's events", lambda: matches()[chat.engine.address] > earlier, SECONDS_FOR_EVENTS, 0.05)
        chat.is_announced = True

    def _next_chat(self) -> Chat:
        number = self._random.randrange(len(self.chats))
        chat = self.chats[number]
        if len(chat.tokens) > CHAT_TOKENS_MAX:
            self.chats[number] = Chat(chat.engine, chat.rank)
        return self.chats[number]

    def _add_turn(self, chat: Chat) -> None:
        chat.tokens += self._random.choices(range(200, 20_000), k=self._random.randint(32, 96))


def generate(chat: Chat) -> int:
    """Returns the cached tokens."""
    body = {"input_ids": chat.tokens, "routed_dp_rank": chat.rank, "sampling_params": {"max_new_tokens": 1}}
    return int(ask(chat.engine.address, "/generate", body)["meta_info"]["cached_tokens"])


def flush_caches(run: Run) -> None:
    for engine in run.engines:
        ask(engine.address, "/flush_cache", {}, key=ADMIN_KEY)


def lost_messages() -> Counter[str]:
    """By the engines' addresses."""
    rows = ask(SCORERS[0], "/v1/endpoints")["endpoints"]
    return Counter({row["address"]: row["lost"] for row in rows})


def send_until_noticed(run: Run, chats: Chats, lost_before: Counter[str]) -> None:
    """Only an engine's next message shows that earlier ones were lost."""

    def is_noticed() -> bool:
        chats.send_unheard(1)
        return len(lost_messages() - lost_before) == len(run.engines)

    wait_for("lost messages at each engine", is_noticed, pause=1)


def lose_messages(run: Run, chats: Chats, servers: dict[str, Server]) -> None:
    lost_before = lost_messages()
    ingestors = [server for name, server in servers.items() if name.startswith("ingestor")]
    for ingestor in ingestors:
        ingestor.stop()
    chats.send_unheard(TURNS_PER_LOSS)
    start_all(ingestors)
    send_until_noticed(run, chats, lost_before)


def wait_until_exact(ranks: int) -> None:
    def trusts() -> list[str]:
        return [row["trust"] for row in ask(SCORERS[0], "/v1/endpoints")["endpoints"]]

    wait_for("exact ranks", lambda: trusts() == ["exact"] * ranks)


def with_ranks(run: Run) -> None:
    run.front_end.start_for_sgl_router()
    flush_caches(run)
    # Otherwise a new chat would match only at another rank than its own.
    for engine in run.engines:
        for rank in range(RANKS):
            generate(Chat(engine, rank))
    wait_until_exact(RANKS * len(run.engines))

    Chats(run, PAGE_TOKENS, RANKS).send("with ranks", 300)


def warm(page_tokens: int, run: Run) -> None:
    flush_caches(run)
    chats = Chats(run, page_tokens)
    chats.send_unheard(80)
    servers = run.front_end.start_for_sgl_router()
    send_until_noticed(run, chats, Counter())
    chats.send("at warm engines", 200)

    servers["scorer-2"].stop()
    start_all([servers["scorer-2"]])
    chats.send("at a restarted scorer", 100, scorer=1)

    for number in range(1, LOSSES + 1):
        lose_messages(run, chats, servers)
        chats.send(f"after loss {number}", 80, share_min=FOUND_SHARE_AFTER_LOSS_MIN)

    # From here on, the index lists the system prompt.
    flush_caches(run)
    wait_until_exact(len(run.engines))
    chats = Chats(run, page_tokens)
    chats.send("at exact engines", 100)

    for chat in chats.chats:
        chat.may_be_listed_after_eviction = True
    lose_messages(run, chats, servers)
    chats.send("after a loss at exact engines", 100)


SCENARIOS = {
    "sgl-router-ranks": Scenario(SGL_ROUTER_ENGINES_WITH_RANKS, with_ranks),
    "sgl-router-warm": Scenario(SGL_ROUTER_WARM_ENGINES[PAGE_TOKENS], partial(warm, PAGE_TOKENS)),
    "sgl-router-warm-unpaged": Scenario(SGL_ROUTER_WARM_ENGINES[1], partial(warm, 1)),
}
