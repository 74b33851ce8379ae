"""A scheduler that weighs the engines' caches against their open requests.

    python scheduler.py http://127.0.0.1:8090 Qwen/Qwen3-32B 10.0.0.1:8000 10.0.0.2:8000

Prints an engine for each line of standard input. Name each data-parallel rank of an engine by itself,
as in `10.0.0.1:8000#1`. docs/guides/integrations/index-service.md explains the rule.
"""

from __future__ import annotations

import logging
import random
import sys
import threading
from collections import Counter
from typing import Any, NamedTuple

import kvatlas

TIMEOUT_SECONDS = 0.5


class Choice(NamedTuple):
    engine: str
    keys: list[str]


def worth(result: kvatlas.EndpointScore, prompt_tokens: int) -> int:
    # 1. Ignore short matches.
    return result.weighted_tokens if result.matched_tokens >= 0.4 * prompt_tokens else 0


class Rule:
    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.open_requests: Counter[str] = Counter()
        self.sent_to: dict[str, str] = {}

    def choose(self, tokens: dict[str, int], prompt_tokens: int, keys: list[str], block_size: int) -> Choice:
        """`tokens` has the `worth` of every ready engine, or 0."""
        with self.lock:
            # 2. Add the prompts that are still open.
            for blocks, key in enumerate(keys, 1):
                engine = self.sent_to.get(key, "")
                if engine in tokens and blocks * block_size >= 0.4 * prompt_tokens:
                    tokens[engine] = max(tokens[engine], blocks * block_size)

            # 3. Skip busy engines.
            load = self.open_requests
            limit = 1.25 * min(load[engine] for engine in tokens)
            longest = max(tokens.values())
            holders = [engine for engine in tokens if tokens[engine] == longest]
            allowed = [engine for engine in tokens if load[engine] <= limit + (8 if holders == [engine] else 1)]

            # 4. Take the longest match.
            engine = max(allowed, key=lambda engine: (tokens[engine], -load[engine], random.random()))
            load[engine] += 1
            self.sent_to.update(dict.fromkeys(keys, engine))
        return Choice(engine, keys)

    def finish(self, choice: Choice) -> None:
        with self.lock:
            self.open_requests[choice.engine] -= 1
            for key in choice.keys:
                self.sent_to.pop(key, None)


def route_keys(scores: kvatlas.Scores) -> tuple[list[str], int]:
    """The prompt's block keys and their block size. There are none before the model's first KV event."""
    if not scores.route_keys:
        return [], 0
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

        tokens = dict.fromkeys(names.values(), 0)
        try:
            scores = self.scorer.score(candidates=list(names), include_route_keys=True, **prompt)
        except kvatlas.Error as error:
            logging.warning("choosing by load alone: %s", error)
            return self.rule.choose(tokens, 0, [], 0)

        prompt_tokens = scores.prompt_tokens or 0
        for result in scores.endpoints:
            if engine := names.get(result.candidate or ""):
                tokens[engine] = max(tokens[engine], worth(result, prompt_tokens))
        return self.rule.choose(tokens, prompt_tokens, *route_keys(scores))

    def finish(self, choice: Choice) -> None:
        """Call it once for each choice, when the response has ended or failed."""
        self.rule.finish(choice)


if __name__ == "__main__":
    url, model, *engines = sys.argv[1:]
    scheduler = Scheduler(url, engines)
    for line in sys.stdin:
        print(scheduler.pick(model=model, text=line.rstrip("\n")).engine, flush=True)
