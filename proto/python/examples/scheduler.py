"""A scheduler that weighs the engines' caches against their open requests.

    python scheduler.py http://127.0.0.1:8090 Qwen/Qwen3-32B 10.0.0.1:8000 10.0.0.2:8000

Prints an engine for each line of standard input. An engine is a URL or `host:port`. Name each data-parallel
rank by itself, as in `10.0.0.1:8000#1`. docs/guides/integrations/index-service.md explains the rule.
"""

from __future__ import annotations

import logging
import random
import sys
import threading
from collections import Counter, defaultdict
from itertools import takewhile
from typing import Any, NamedTuple

import kvatlas

TIMEOUT_SECONDS = 0.5


class Match(NamedTuple):
    weighted_tokens: int = 0
    matched_tokens: int = 0


class Choice(NamedTuple):
    engine: str
    keys: list[str]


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


class Scheduler:
    """Threads may share it. `options` are those of `kvatlas.Client`. Assign the ready engines to `engines`."""

    def __init__(self, url: str, engines: list[str], **options: Any) -> None:
        self.scorer = kvatlas.Client(url, **{"timeout": TIMEOUT_SECONDS, **options})
        self.engines = engines
        self.rule = Rule()

    def pick(self, **prompt: Any) -> Choice:
        """Takes the prompt as `Client.score` does: `chat=body`, or `model` with `text` or `tokens`."""
        # A result repeats a candidate that is a URL, however the index names that engine.
        names = {engine if "://" in engine else f"http://{engine}": engine for engine in self.engines}
        if not names:
            raise LookupError("no engine is ready")

        matches = dict.fromkeys(names.values(), Match())
        try:
            scores = self.scorer.score(candidates=list(names), include_route_keys=True, **prompt)
        except kvatlas.Error as error:
            logging.warning("choosing by load alone: %s", error)
            return self.rule.choose(matches, 0, [], 1)

        for result in scores.endpoints:
            if engine := names.get(result.candidate or ""):
                matches[engine] = max(matches[engine], Match(result.weighted_tokens, result.matched_tokens))
        return self.rule.choose(matches, scores.prompt_tokens or 0, *route_keys(scores))

    def finish(self, choice: Choice) -> None:
        """Call it once for each choice, when the response has ended or failed."""
        self.rule.finish(choice)


if __name__ == "__main__":
    url, model, *engines = sys.argv[1:]
    scheduler = Scheduler(url, engines)
    for line in sys.stdin:
        print(scheduler.pick(model=model, text=line.rstrip("\n")).engine, flush=True)
