"""Seeded prompts whose lengths suit a cache layout: chats, questions on shared documents, forks and repetitions."""

from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import groupby
from random import Random
from typing import Protocol

from loadtest.real_engines.releases.pairs import Features
from loadtest.real_engines.releases.recordings import Json

TOKEN_IDS = range(10, 120)
# No prompt with its reply is longer than so many spans.
CONTEXT_SPANS = 6
ADAPTERS = {"poet": "/adapters/poet", "lawyer": "/adapters/lawyer"}
SALTS = ["tenant-a", "tenant-b"]
PICTURE_TOKENS = 40


@dataclass(frozen=True)
class Prompt:
    note: str
    # A run of one negative number stands for a picture.
    tokens: list[int]
    reply_length: int
    rank: int
    adapter: str | None
    salt: str | None

    def pictures(self) -> Iterator[tuple[bytes, range]]:
        """The hash and the place of each."""
        start = 0
        for token, run in groupby(self.tokens):
            place = range(start, start + len(list(run)))
            if token < 0:
                yield f"picture-{-token}-{len(place)}".encode(), place
            start = place.stop


class Engine(Protocol):
    def generate(self, name: str, prompt: Prompt) -> tuple[int, list[int]]:
        """Runs one request to its end. Returns the cached tokens that its client would be told, and the reply."""

    def take_messages(self) -> list[str]:
        """In base 64."""


class Workload:
    """`alignment` is a multiple of all block sizes. `span` covers a few such blocks, and any window or chunk."""

    def __init__(self, seed: str, alignment: int, span: int, features: Features) -> None:
        self._random = Random(seed)
        self._features = features
        self._alignment = alignment
        self._span = span
        self._documents = deque([self._document() for _ in range(3)], maxlen=5)
        self._answered: list[tuple[list[int], list[int]]] = []

    def run(self, ranks: list[Engine], requests: int) -> list[Json]:
        """A line for each request, with the tokens before its first picture, its cached tokens and its messages."""
        lines = []
        for number in range(requests):
            prompt = self._next_prompt()
            cached, reply = ranks[prompt.rank].generate(str(number), prompt)
            self._answered.append((prompt.tokens, reply))

            text_end = next((place.start for _, place in prompt.pictures()), None)
            line = {"note": prompt.note, "tokens": prompt.tokens[:text_end], "cached": cached}
            optional = {"rank": prompt.rank, "lora": prompt.adapter, "cache_salt": prompt.salt}
            optional["has_picture"] = text_end is not None
            line |= {name: value for name, value in optional.items() if value}
            lines.append(line | {"messages": ranks[prompt.rank].take_messages()})
        return lines

    def _next_prompt(self) -> Prompt:
        note, tokens = self._draw()
        tokens = tokens[: (CONTEXT_SPANS - 2) * self._span]

        # Off-by-one errors show at the ends of blocks. A reply that begins just before an end fills the block.
        if note != "same prompt" and self._random.random() < 0.3:
            beyond_end = self._random.choice([-5, -1, 0, 1])
            tokens += self._random.choices(TOKEN_IDS, k=(beyond_end - len(tokens)) % self._alignment)

        longest_reply = min(self._span, 600) if self._random.random() < 0.05 else 24
        return Prompt(note, tokens, self._random.randint(1, longest_reply), *self._draw_sender(tokens))

    def _draw_sender(self, tokens: list[int]) -> tuple[int, str | None, str | None]:
        """A rank, an adapter and a salt. Prompts that begin alike mostly have the same."""
        by_prompt = Random(str(tokens))
        random = by_prompt if by_prompt.random() < 0.15 else Random(str(tokens[:8]))

        features = self._features
        adapter = random.choice([None, *ADAPTERS]) if features.has_adapters else None
        salt = random.choice([None, *SALTS]) if features.has_salts else None
        return random.randrange(features.ranks), adapter, salt

    def _draw(self) -> tuple[str, list[int]]:
        question = self._text(1, self._span // 2)
        if self._features.has_pictures and self._random.random() < 0.1:
            question += [-self._random.randint(1, 5)] * PICTURE_TOKENS + self._text(1, self._span // 4)

        chance = self._random.random()
        if chance < 0.05 or not self._answered:
            return "new chat", question
        if chance < 0.15:
            self._documents.append(self._document())
            return "new document", self._documents[-1] + question
        if chance < 0.4:
            return "question on a document", self._random.choice(self._documents) + question

        # Older chats are partly evicted.
        age = self._random.choice([3, 10, 50])
        prompt, reply = self._random.choice(self._answered[-age:])
        if chance < 0.75:
            return "next turn", prompt + reply + question
        if chance < 0.85:
            return "same prompt", prompt

        start = prompt[: self._random.randint(1, len(prompt))]
        return ("fork", start + question) if chance < 0.96 else ("start of a prompt", start)

    def _document(self) -> list[int]:
        return self._text(self._span // 2, 2 * self._span)

    def _text(self, shortest: int, longest: int) -> list[int]:
        return self._random.choices(TOKEN_IDS, k=self._random.randint(shortest, longest))
