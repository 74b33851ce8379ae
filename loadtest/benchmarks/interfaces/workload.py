"""The prompts of one input. All begin with the same system prompt and tools.

A *new* prompt shares nothing else. A *next* turn is the history, which was the previous prompt, and one more exchange.
"""

import json
from dataclasses import dataclass
from functools import cached_property
from random import Random

import numpy

from loadtest.benchmarks.interfaces.agents import draw_step, draw_tool_call, draw_tools
from loadtest.benchmarks.interfaces.plan import INPUTS
from loadtest.benchmarks.interfaces.texts import code, prose
from loadtest.real_engines.outcome.pictures import picture_url
from loadtest.real_engines.releases.recordings import Json

# Every model is served under this name, so that all get the same bytes.
MODEL = "model"
SYSTEM_TOKENS = 200
EXCHANGE_TOKENS = 700
NEXT_TURN_TOKENS = 100
TOKEN_ID_MAX = 150_000


@dataclass(frozen=True)
class Prompt:
    # Of a request to an engine.
    body: Json

    @property
    def token_ids(self) -> list[int] | None:
        token_ids: list[int] | None = self.body.get("prompt")
        return token_ids

    @property
    def path(self) -> str:
        return "/v1/completions" if self.token_ids else "/v1/chat/completions"

    @cached_property
    def encoded(self) -> bytes:
        return encode(self.body)


class Workload:
    def __init__(self, name: str, seed: int) -> None:
        self.input = INPUTS[name]
        self._seed = f"{seed} {name}"
        self._prompts: dict[str, list[Prompt]] = {"new": [], "next": []}

        random = Random(self._seed)
        self._tools = draw_tools(random) if self.input.kind == "agent" else []
        self._system_ids = draw_ids(random, SYSTEM_TOKENS)
        self._system_message = {"role": "system", "content": prose(random, SYSTEM_TOKENS)}

        self.history = self._draw_new(random, self.input.size)
        # A short prompt that has the shared beginning.
        self.opening = self._draw_new(random, SYSTEM_TOKENS + 1 if self.input.kind == "ids" else 0)

    def prompts(self, turn: str, count: int) -> list[Prompt]:
        """Every call gives the same sequence."""
        drawn = self._prompts[turn]
        for number in range(len(drawn), count):
            random = Random(f"{self._seed} {turn} {number}")
            drawn.append(self._draw_new(random, self.input.size) if turn == "new" else self._draw_next(random))
        return drawn[:count]

    def _draw_new(self, random: Random, size: int) -> Prompt:
        if self.input.kind == "ids":
            return self._completion(self._system_ids + draw_ids(random, size - SYSTEM_TOKENS))

        messages: list[Json] = [self._system_message, {"role": "user", "content": prose(random, 100)}]
        match self.input.kind:
            case "chat":
                for _ in range(size // EXCHANGE_TOKENS):
                    messages += draw_exchange(random, EXCHANGE_TOKENS)
            case "agent":
                while len(messages) < size:
                    messages += draw_step(random, self._tools)
            case "pictures":
                for _ in range(size):
                    messages += draw_exchange_with_picture(random)
        return self._chat(messages)

    def _draw_next(self, random: Random) -> Prompt:
        match self.input.kind:
            case "ids":
                return self._completion(self.history.body["prompt"] + draw_ids(random, NEXT_TURN_TOKENS))
            case "chat":
                added = draw_exchange(random, NEXT_TURN_TOKENS)
            case "agent":
                added = draw_tool_call(random, self._tools)
            case "pictures":
                added = draw_exchange_with_picture(random)
        return self._chat(self.history.body["messages"] + added)

    def _completion(self, token_ids: list[int]) -> Prompt:
        return Prompt({"model": MODEL, "prompt": token_ids, "max_tokens": 1})

    def _chat(self, messages: list[Json]) -> Prompt:
        tools = {"tools": self._tools} if self._tools else {}
        return Prompt({"model": MODEL, "messages": messages, **tools, "max_tokens": 1})


def draw_ids(random: Random, count: int) -> list[int]:
    """Low IDs are frequent, as in a real vocabulary. That decides their length in JSON and in protobuf."""
    exponents = numpy.random.default_rng(random.getrandbits(64)).uniform(0.3, 1, count)
    return list((TOKEN_ID_MAX**exponents).astype(int).tolist())


def draw_exchange(random: Random, tokens: int) -> list[Json]:
    answer = f"{prose(random, tokens // 2)}\n\n```python\n{code(random, tokens // 4)}\n```"
    return [{"role": "assistant", "content": answer}, {"role": "user", "content": prose(random, tokens // 4)}]


def draw_exchange_with_picture(random: Random) -> list[Json]:
    picture = {"type": "image_url", "image_url": {"url": picture_url(random)}}
    question = [picture, {"type": "text", "text": prose(random, 30)}]
    return [{"role": "assistant", "content": prose(random, 200)}, {"role": "user", "content": question}]


def encode(value: object) -> bytes:
    return json.dumps(value, ensure_ascii=False, separators=(",", ":")).encode()
