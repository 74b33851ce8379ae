"""Conversations that change their engine and take their cache along, from a peer or through a common folder."""

import json
import random
import re
import signal
import time
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPConnection
from typing import Any

from loadtest.harness.conversations import OPENAI
from loadtest.harness.engines import SEQUENCES
from loadtest.harness.front_end import CLIENTS, OPERATORS
from loadtest.harness.model import MODEL
from loadtest.harness.processes import Server, ask, call, wait_for
from loadtest.harness.traffic import BLOCK_TOKENS, SECONDS_BETWEEN_TURNS
from loadtest.real_engines.predictions.apart import APIS, SECONDS_AFTER_A_DEATH, WORDS, expect_right, question, total
from loadtest.real_engines.predictions.scenarios import Run, Scenario

# On a processor, computing a few blocks takes seconds, and each sequence slows the others.
SLOW = ("--set", "epp.policy.prefill_rate=100", "--set", "epp.policy.sequence_delay_us=100000")
FETCH, SHARED = ("--fetch", *SLOW), ("--shared-tier", "disk", *SLOW)


def start(run: Run, *flags: str) -> None:
    endpoints = [word for engine in run.engines for word in ("--endpoint", engine.address)]
    run.front_end.start(engine_flags=[*endpoints, *flags])
    for engine in run.engines:
        run.wait_until_up(engine)


def cached_from(engine: Server, tier: str) -> float:
    return total(engine, rf'prompt_tokens_cached_by_source_total.*source="{tier}"')


class Chat:
    """Begins with a number that later turns ask for, so wrong blocks show."""

    def __init__(self, run: Run) -> None:
        self._run, self._secret = run, random.randrange(10000, 99999)
        self._messages: list[Any] = []
        self._send(f"The secret number is {self._secret}. Remember it.\n{' '.join(random.choices(WORDS, k=100))}")
        time.sleep(SECONDS_BETWEEN_TURNS)

    def expect_move(self, tier: str) -> None:
        """The next turn goes to the other engine, which takes the whole blocks of this one from the tier."""
        run, holder, whole = self._run, self.engine, self._prompt_tokens // BLOCK_TOKENS * BLOCK_TOKENS
        other = next(engine for engine in run.engines if engine != holder)
        before = cached_from(other, tier)
        text, cached, predicted = self._send("What is the secret number?")
        taken = cached_from(other, tier) - before
        run.notes.append(f"{self.engine.name}: predicted {predicted}, cached {cached}, from {tier} {taken:.0f}")
        run.expect(self.engine == other, "the conversation has not moved")
        run.expect(predicted == cached == taken == whole, f"the prefix has {whole} tokens")
        # With a salt the engine computes all of the prompt.
        answer = ask(other.address, "/v1/chat/completions", self._body() | {"cache_salt": uuid.uuid4().hex})
        computed = answer["choices"][0]["message"]["content"]
        run.notes.append(f"the number is {self._secret}; the answer {text!r}")
        run.expect(text and text == computed, f"computed anew, the answer is {computed!r}")

    def _body(self) -> dict[str, Any]:
        return {"model": MODEL, "messages": self._messages, "max_tokens": 12, "temperature": 0}

    def _send(self, content: str) -> tuple[str, int, int | None]:
        """Returns the answer, the cached tokens and their prediction."""
        self._messages += [{"role": "assistant", "content": "I will."}] if self._messages else []
        self._messages.append({"role": "user", "content": content})
        request_id = uuid.uuid4().hex
        answer: Any = OPENAI.chat.completions.create(**self._body(), extra_headers={"x-request-id": request_id})
        result, details = self._run.front_end.decision(request_id)["result"], answer.usage.prompt_tokens_details
        self.engine = next(engine for engine in self._run.engines if engine.address == result["served_by"])
        self._prompt_tokens: int = answer.usage.prompt_tokens
        cached = details.cached_tokens if details else 0
        return answer.choices[0].message.content, cached, result.get("predicted_tokens")


@contextmanager
def crowded(run: Run, engine: Server) -> Iterator[None]:
    """Long replies fill the engine's batch. Those of clients that bypass the gateway would leave the pick to chance."""
    body = json.dumps({"model": MODEL, "prompt": "a", "max_tokens": 200, "ignore_eos": True, "stream": True})
    other = next(other for other in run.engines if other != engine)
    run.front_end.pool("drain", other.address)
    with ExitStack() as connections:
        for _ in range(SEQUENCES):
            connection = connections.enter_context(closing(HTTPConnection(CLIENTS)))
            connection.request("POST", APIS[0], body, {"content-type": "application/json"})
        wait_for("a full batch", lambda: total(engine, "num_requests_running") == SEQUENCES)
        run.front_end.pool("add", other.address)
        run.wait_until_up(other)
        yield


def by_load(run: Run, tier: str, *flags: str) -> None:
    start(run, *flags)
    chat = Chat(run)
    with crowded(run, chat.engine):
        chat.expect_move(tier)
    run.expect_no_findings("at the end")


def by_drain(run: Run) -> None:
    start(run, *FETCH)
    chat = Chat(run)
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(run.front_end.pool, "drain", chat.engine.address, "--wait")
        time.sleep(3)
        run.expect(not waiting.done(), "`drain --wait` has ended before the conversation moved")
        chat.expect_move("p2p")
        wait_for("the end of `drain --wait`", waiting.done)
        waiting.result()


def all_apis(run: Run, *flags: str) -> None:
    """Conversations begin on one engine and go on at the other, as after a drain."""
    first, second = run.engines
    start(run, *flags)
    run.front_end.pool("drain", second.address)
    run.expect_exact("at the first engine", run.traffic.send(4, conversations=4))
    run.front_end.pool("add", second.address)
    run.front_end.pool("drain", first.address)
    time.sleep(SECONDS_BETWEEN_TURNS)
    turns = run.traffic.send(8, conversations=4)
    run.expect_exact("at the second engine", turns)
    run.expect(any(turn.has_moved for turn in turns), "no conversation has moved")
    run.violations += [f"started over: {turn}" for turn in turns if turn.has_moved and not turn.is_hit]
    run.expect_no_findings("at the end")


def plain_bodies() -> float:
    """How often the gateway has given up a transfer."""
    page = call(OPERATORS, "/metrics")[1]
    return sum(map(float, re.findall(r"^kvatlas_gateway_not_transferred_total\S* (\S+)$", page, re.MULTILINE)))


def death(run: Run, how: signal.Signals) -> None:
    """One death meets requests at every step: generating, fetching, asking the source, and not yet sent."""
    source, fetcher = run.engines
    start(run, *FETCH)

    def is_known() -> bool:
        endpoints = ask(OPERATORS, "/v1/pool")["endpoints"]
        return any(endpoint.get("cause") for endpoint in endpoints if endpoint["address"] == source.address)

    generating = question(source, APIS[0], streamed=True, words=40, reply=15)
    fetching, *asking = (question(source, APIS[0], streamed, words=40) for streamed in (True, True, False))
    late = [question(source, APIS[0], streamed, words=40) for streamed in (True, False)]
    for asked in [generating, fetching, *asking, *late]:
        ask(source.address, asked.path, asked.body | {"max_tokens": 1, "stream": False})
    time.sleep(2)
    run.front_end.pool("drain", source.address)
    before = cached_from(fetcher, "p2p")
    try:
        with ThreadPoolExecutor(8) as pool:
            sent = [(generating, pool.submit(generating.text))]
            wait_for("the first fetch", lambda: cached_from(fetcher, "p2p") > before, pause=0.05)
            sent.append((fetching, pool.submit(fetching.text)))
            time.sleep(0.1)
            source.signal(signal.SIGSTOP)
            sent += [(asked, pool.submit(asked.text)) for asked in asking]
            time.sleep(0.3)
            source.signal(how)
            sent += [(asked, pool.submit(asked.text)) for asked in late]
            wait_for("the death is known", is_known, pause=0.05)
            # The time to compute the prompts depends on the machine, so only their sending is timed.
            time.sleep(SECONDS_AFTER_A_DEATH)
            in_time = plain_bodies()
        run.notes.append(f"{in_time:.0f} of {len(sent)} requests were sent again within {SECONDS_AFTER_A_DEATH} s")
        run.expect(len(asking) <= in_time == plain_bodies(), "requests went on waiting for the source")
        expect_right(run, how.name, sent)
    finally:
        # vLLM 0.32 can fail its next handshake with a source that it has lost, so later scenarios get new engines.
        source.stop()
        fetcher.stop()


P2P, FS = ("vllm-p2p-a", "vllm-p2p-b"), ("vllm-fs-a", "vllm-fs-b")
SCENARIOS = {
    "vllm-p2p-load": Scenario(P2P, lambda run: by_load(run, "p2p", *FETCH)),
    "vllm-p2p-drain": Scenario(P2P, by_drain),
    "vllm-p2p-apis": Scenario(P2P, lambda run: all_apis(run, *FETCH)),
    "vllm-p2p-killed": Scenario(P2P, lambda run: death(run, signal.SIGKILL)),
    "vllm-p2p-frozen": Scenario(P2P, lambda run: death(run, signal.SIGSTOP)),
    "vllm-fs-load": Scenario(FS, lambda run: by_load(run, "disk", *SHARED)),
    "vllm-fs-apis": Scenario(FS, lambda run: all_apis(run, *SHARED)),
}
