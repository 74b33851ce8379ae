"""A scheduler that weighs the engines' caches against their open requests.

    python scheduler.py http://127.0.0.1:8090 Qwen/Qwen3-32B 10.0.0.1:8000 10.0.0.2:8000

Prints an engine for each line of standard input. An engine is a URL or `host:port`. Name each data-parallel
rank by itself, as in `10.0.0.1:8000#1`. docs/guides/integrations/index-service.md explains the rule.
"""

from __future__ import annotations

import json
import logging
import random
import sys
import threading
from collections import Counter, OrderedDict, defaultdict
from contextlib import suppress
from itertools import takewhile
from typing import Any, NamedTuple

import kvatlas

TIMEOUT_SECONDS = 0.5
REMEMBERED_TURNS = 100_000


class Match(NamedTuple):
    weighted_tokens: int = 0
    matched_tokens: int = 0


class Choice(NamedTuple):
    engine: str
    keys: list[str]
    report: kvatlas.RouteReport | None = None


class Rule:
    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.load: Counter[str] = Counter()
        self.open_keys: Counter[tuple[str, str]] = Counter()
        self.recent_tokens: dict[str, float] = defaultdict(float)

    def choose(self, matches: dict[str, Match], prompt_tokens: int, keys: list[str], block_size: int) -> Choice:
        """`matches` has every ready engine."""
        with self.lock:
            # 1. Add the prompts that are still open.
            worth, new_tokens = {}, {}
            for engine, match in matches.items():
                open_tokens = block_size * self.count_open(engine, keys[match.matched_tokens // block_size :])
                worth[engine] = match.weighted_tokens + open_tokens
                new_tokens[engine] = max(1, prompt_tokens - match.matched_tokens - open_tokens)

            # 2. Skip busy engines.
            usual_load = 1.25 * min(self.load[engine] for engine in matches)
            excess = {engine: max(0, self.load[engine] - usual_load) for engine in matches}
            most = max(worth.values())
            best = [engine for engine in matches if worth[engine] == most]
            allowed = [engine for engine in matches if excess[engine] <= (8 if best == [engine] else 1)]

            # 3. Take the most worth, less a third of the work.
            work = {engine: self.recent_tokens[engine] + new_tokens[engine] * excess[engine] for engine in allowed}
            chosen = max(allowed, key=lambda engine: (worth[engine] - work[engine] / 3, random.random()))

            # 4. Count the choice.
            for engine in matches:
                self.recent_tokens[engine] *= 1 - 1 / (16 * len(matches))
            self.recent_tokens[chosen] += new_tokens[chosen]
            self.load[chosen] += 1
            new_keys = keys[matches[chosen].matched_tokens // block_size :]
            self.open_keys.update((chosen, key) for key in new_keys)
        return Choice(chosen, new_keys)

    def count_open(self, engine: str, keys: list[str]) -> int:
        return len(list(takewhile(lambda key: (engine, key) in self.open_keys, keys)))

    def finish(self, choice: Choice) -> None:
        with self.lock:
            self.load[choice.engine] -= 1
            for key in choice.keys:
                self.open_keys[choice.engine, key] -= 1
                if not self.open_keys[choice.engine, key]:
                    del self.open_keys[choice.engine, key]


def route_keys(scores: kvatlas.Scores) -> tuple[list[str], int]:
    """The prompt's block keys and their block size. There are none before the model's first KV event."""
    if not scores.route_keys:
        return [], 1
    return scores.route_keys[0]["keys"], scores.route_keys[0]["block_size"]


def turns_of(prompt: dict[str, Any]) -> dict[int, int]:
    """A hash and the length of a chat up to each message, from its first question on. Other prompts have none."""
    turns: dict[int, int] = {}
    with suppress(LookupError, TypeError, ValueError, RecursionError):
        body = prompt.get("chat") or prompt["messages"]
        body = json.loads(bytes(body)) if isinstance(body, (bytes, bytearray, memoryview)) else body
        key = length = 0
        for message in body["messages"] if "messages" in body else body:
            text = repr(message)
            key, length = hash((key, text)), length + len(text)
            if turns or message["role"] == "user":
                turns[key] = length
    return turns


class Scheduler:
    """Threads may share it. `options` are those of `kvatlas.Client`. Assign the ready engines to `engines`."""

    def __init__(self, url: str, engines: list[str], **options: Any) -> None:
        self.scorer = kvatlas.Client(url, **{"timeout": TIMEOUT_SECONDS, **options})
        self.engines = engines
        self.rule = Rule()
        self.lock = threading.Lock()
        self.last_engines: OrderedDict[int, str] = OrderedDict()

    def pick(self, **prompt: Any) -> Choice:
        """Takes the prompt as `Client.score` does: `chat=body`, or `model` with `text` or `tokens`."""
        # A result repeats a candidate that is a URL, however the index names that engine.
        urls = {engine: engine if "://" in engine else f"http://{engine}" for engine in self.engines}
        if not urls:
            raise LookupError("no engine is ready")

        turns = turns_of(prompt)
        matches = dict.fromkeys(urls, Match())
        try:
            scores = self.scorer.score(candidates=[*urls.values()], estimates=True, include_route_keys=True, **prompt)
        except kvatlas.Error as error:
            logging.warning("choosing by load and each chat's last engine: %s", error)
            return self.choose(matches, turns, None)

        engines = {url: engine for engine, url in urls.items()}
        for result in scores.endpoints:
            if engine := engines.get(result.candidate or ""):
                match = Match(result.weighted_tokens, max(result.matched_tokens, result.estimated_tokens))
                matches[engine] = max(matches[engine], match)

        choice = self.choose(matches, turns, scores)
        return choice._replace(report=self.scorer.report_route(scores, urls[choice.engine]))

    def choose(self, matches: dict[str, Match], turns: dict[int, int], scores: kvatlas.Scores | None) -> Choice:
        prompt_tokens = max(scores.prompt_tokens or 0, scores.estimated_prompt_tokens) if scores else 0
        keys, block_size = route_keys(scores) if scores else ([], 1)

        with self.lock:
            # An estimate lacks the routes that are still on their way, such as those of a burst.
            if not scores or scores.state != "live" or scores.estimated_prompt_tokens:
                self.add_last_engine(matches, turns, prompt_tokens)
            choice = self.rule.choose(matches, prompt_tokens, keys, block_size)
            self.remember(turns, choice.engine)
        return choice

    def add_last_engine(self, matches: dict[str, Match], turns: dict[int, int], prompt_tokens: int) -> None:
        """Counts the chat's latest known turn as a match at its engine. Without tokens, its characters count."""
        key = next((key for key in reversed(turns) if key in self.last_engines), None)
        if key is not None and (engine := self.last_engines[key]) in matches:
            tokens = prompt_tokens * turns[key] // max(turns.values()) if prompt_tokens else turns[key]
            matches[engine] = max(matches[engine], Match(tokens, tokens))

    def remember(self, turns: dict[int, int], engine: str) -> None:
        for key in turns:
            self.last_engines[key] = engine
            self.last_engines.move_to_end(key)
        while len(self.last_engines) > REMEMBERED_TURNS:
            self.last_engines.popitem(last=False)

    def finish(self, choice: Choice, usage: Any = None, status: int = 200) -> None:
        """Call it once for each choice, when the response has ended or failed. Without a response, `status` is 0."""
        self.rule.finish(choice)
        if choice.report and status == 200:
            choice.report.done(usage)
        elif choice.report:
            choice.report.failed(status)


if __name__ == "__main__":
    url, model, *engines = sys.argv[1:]
    scheduler = Scheduler(url, engines)
    for line in sys.stdin:
        print(scheduler.pick(model=model, text=line.rstrip("\n")).engine, flush=True)
