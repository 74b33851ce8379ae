"""Seeded prompts whose lengths suit a cache layout: chats, questions on shared documents, forks and repetitions."""

from collections import deque
from dataclasses import dataclass
from random import Random

TOKEN_IDS = range(10, 120)
# No prompt with its reply is longer than so many spans.
CONTEXT_SPANS = 6


@dataclass(frozen=True)
class Prompt:
    note: str
    tokens: list[int]
    reply_length: int


class Workload:
    """`alignment` is a multiple of all block sizes. `span` covers a few such blocks, and any window or chunk."""

    def __init__(self, seed: str, alignment: int, span: int) -> None:
        self._random = Random(seed)
        self._alignment = alignment
        self._span = span
        self._documents = deque([self._document() for _ in range(3)], maxlen=5)
        self._answered: list[tuple[list[int], list[int]]] = []

    def next_prompt(self) -> Prompt:
        note, tokens = self._draw()
        tokens = tokens[: (CONTEXT_SPANS - 2) * self._span]

        # Off-by-one errors show at the ends of blocks. A reply that begins just before an end fills the block.
        if note != "same prompt" and self._random.random() < 0.3:
            beyond_end = self._random.choice([-5, -1, 0, 1])
            tokens += self._random.choices(TOKEN_IDS, k=(beyond_end - len(tokens)) % self._alignment)

        longest_reply = min(self._span, 600) if self._random.random() < 0.05 else 24
        return Prompt(note, tokens, self._random.randint(1, longest_reply))

    def add_reply(self, prompt: Prompt, reply: list[int]) -> None:
        self._answered.append((prompt.tokens, reply))

    def _draw(self) -> tuple[str, list[int]]:
        question = self._text(1, self._span // 2)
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
