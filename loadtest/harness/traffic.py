"""Sends the turns of interleaved conversations one at a time, and keeps each prediction beside the engine's figure."""

import itertools
import random
import time
import uuid
from collections.abc import Sequence
from dataclasses import dataclass

from loadtest.harness.conversations import APIS, SCHEMA, Conversation, Usage, text
from loadtest.harness.front_end import FrontEnd
from loadtest.harness.model import MODEL

# Longer than `epp.speculation`. Within that time a wrong rendering passes for a right one.
SECONDS_BETWEEN_TURNS = 5.5
TURNS = 5
# The largest block of the engines. A turn reuses the turn before it up to the last full block.
BLOCK_TOKENS = 32


@dataclass(frozen=True)
class Turn:
    request_id: str
    api: str
    has_tools: bool
    engine: str
    reason: str
    predicted_tokens: int | None
    usage: Usage
    ended_at: float
    previous: "Turn | None"

    @property
    def is_exact(self) -> bool:
        return self.predicted_tokens == self.usage.cached_tokens

    @property
    def is_hit(self) -> bool:
        return self.usage.cached_tokens >= BLOCK_TOKENS

    @property
    def has_moved(self) -> bool:
        return self.previous is not None and self.previous.engine != self.engine

    @property
    def missed_its_prefix(self) -> bool:
        """Whether the engine had lost blocks of the previous turn."""
        if self.previous is None or self.has_moved:
            return False
        return self.usage.cached_tokens < self.previous.usage.prompt_tokens - BLOCK_TOKENS

    def __str__(self) -> str:
        return (
            f"{self.request_id} ({self.api}{' with tools' if self.has_tools else ''}) at {self.engine} "
            f"for {self.reason}: predicted {self.predicted_tokens}, "
            f"cached {self.usage.cached_tokens} of {self.usage.prompt_tokens}"
        )


class Traffic:
    def __init__(self, front_end: FrontEnd) -> None:
        self.turns: list[Turn] = []
        self.system_words = 40
        self.has_text_parts = False
        self.schema: dict[str, object] = dict(SCHEMA)
        self._front_end = front_end
        self._open: list[tuple[Conversation, Turn | None]] = []
        self._numbers = itertools.count()

    def send(self, requests: int, conversations: int = 8, models: Sequence[str] = (MODEL,)) -> list[Turn]:
        """Goes on with the conversations of earlier calls, and opens new ones up to this number."""
        for _ in range(requests):
            while len(self._open) < conversations:
                self._open.append((self._new_conversation(models), None))
            conversation, previous = self._take_due_conversation()
            turn = self.send_turn(conversation, previous)
            if conversation.turns < TURNS:
                self._open.append((conversation, turn))
        return self.turns[-requests:]

    def _new_conversation(self, models: Sequence[str]) -> Conversation:
        number = next(self._numbers)
        api = APIS[number % len(APIS)]
        has_tools = api != "completions" and number % 3 != 2
        has_text_parts = api != "completions" and self.has_text_parts
        model = models[number % len(models)]
        return Conversation(
            api, model, has_tools, text(self.system_words), has_text_parts=has_text_parts, schema=self.schema
        )

    def _take_due_conversation(self) -> tuple[Conversation, Turn | None]:
        """A random one. In a fixed order either all turns or none would find their prefix evicted."""
        due_at = [turn.ended_at + SECONDS_BETWEEN_TURNS if turn else 0 for _, turn in self._open]
        time.sleep(max(0, min(due_at) - time.monotonic()))
        return self._open.pop(random.choice([index for index, at in enumerate(due_at) if at <= time.monotonic()]))

    def send_turn(self, conversation: Conversation, previous: Turn | None = None) -> Turn:
        request_id = uuid.uuid4().hex[:12]
        usage = conversation.send_next_turn(request_id)
        ended_at = time.monotonic()
        decision = self._front_end.decision(request_id)
        turn = Turn(
            request_id=request_id,
            api=conversation.api,
            has_tools=conversation.has_tools,
            engine=decision["result"]["served_by"],
            reason=decision["reason"],
            predicted_tokens=decision["result"].get("predicted_tokens"),
            usage=usage,
            ended_at=ended_at,
            previous=previous,
        )
        self.turns.append(turn)
        return turn
