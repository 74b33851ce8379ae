"""Chooses the scorer of a call. A scorer caches the tokens of the conversations that it has seen."""

from __future__ import annotations

import math
import time
from collections import OrderedDict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from hashlib import blake2b
from typing import Any
from zlib import crc32

from ._raw_body import BYTES_TYPES, abridged
from ._servers import Server
from ._types import Scores

# A scorer is passed over with this multiple of the mean of recent calls, plus the slack.
_LOAD_FACTOR = 1.25
_LOAD_SLACK = 32
# Many conversations begin with the same greeting of up to so many characters.
_GREETING = 256
# The answers whose route keys are remembered.
_ANSWERS = 4096


class ScorerOrder:
    """Rendezvous hashing with bounded loads. Threads may lose a count, which does no harm."""

    def __init__(self) -> None:
        # The calls of about the last second.
        self._recent: dict[Server, float] = {}
        self._faded_at = time.monotonic()
        self._by_last_key: OrderedDict[str, Server] = OrderedDict()

    def of(self, servers: Sequence[Server], request: Mapping[str, Any]) -> Sequence[Server]:
        """All scorers, the best first. Counts a call to that one."""
        # Estimation needs no tokens, and must find the routes that were recorded at the first address.
        if len(servers) == 1 or request.get("estimation") is not None:
            return servers

        now = time.monotonic()
        kept = math.exp(min(self._faded_at - now, 0))
        self._faded_at = now
        recent = {server: self._recent.get(server, 0) * kept for server in servers}

        working = [calls for server, calls in recent.items() if server.demoted_until <= now]
        bound = _LOAD_FACTOR * sum(working) / max(len(working), 1) + _LOAD_SLACK
        conversation = _conversation(request)

        def rank(server: Server) -> tuple[bool, bool, bytes]:
            hashed = b"" if conversation is None else blake2b(f"{conversation} {server.name}".encode()).digest()
            return server.demoted_until > now, recent[server] > bound, hashed

        order = sorted(servers, key=rank)
        recent[order[0]] += 1
        self._recent = recent
        return order

    def answered(self, server: Server, scores: Scores) -> None:
        of_renderings = [each for rendering in scores.renderings for each in rendering.get("route_keys", ())]
        for each in [*scores.route_keys, *of_renderings]:
            self._by_last_key[_last_key(each.get("keys"))] = server
            if len(self._by_last_key) > _ANSWERS:
                self._by_last_key.popitem(last=False)

    def of_route(self, servers: Sequence[Server], keys: Sequence[int | str]) -> Sequence[Server]:
        """The scorer that gave the keys comes first. It gets the next turn, and may have a store of its own."""
        source = self._by_last_key.get(_last_key(keys))
        return sorted(servers, key=lambda server: server is not source)


def _last_key(keys: Any) -> str:
    return str(keys[-1]) if isinstance(keys, Sequence) and keys else ""


def _conversation(request: Mapping[str, Any]) -> int | None:
    """A hash that the turns of a conversation share. `None` if the prompt has no text."""
    inputs = ((name, request.get(name)) for name in ("text", "chat", "messages", "responses", "completion"))
    name, body = next((each for each in inputs if each[1] is not None), ("", None))
    if isinstance(body, BYTES_TYPES):
        body = abridged(name, body, lambda messages: list(_opening(messages)))
    prompt = _field(body, "messages") or _field(body, "input") or _field(body, "prompt") or body

    if isinstance(prompt, str):
        # A plain text does not show where its shared part ends. It moves whenever its length doubles.
        text = prompt[: (1 << len(prompt).bit_length()) // 2]
    elif isinstance(prompt, Sequence) and prompt and not isinstance(prompt[0], int):
        text = _text(_field(body, "system") or _field(body, "instructions")) + "".join(_opening(prompt))
    else:
        return None
    return crc32(text.encode(errors="replace")) if text else None


def _opening(messages: Iterable[Any]) -> Iterator[str]:
    """The texts before the first answer, and a long question that follows a greeting."""
    since_question = 0
    is_answered = False
    for message in messages:
        is_question = _field(message, "role") == "user"
        is_answered |= since_question > 0 and not is_question
        if is_answered and since_question > _GREETING:
            return

        text = _text(_field(message, "content"))
        if not is_answered or (is_question and len(text) >= _GREETING):
            yield text
        if is_question or since_question:
            since_question += max(len(text), 32)


def _text(content: Any) -> str:
    """Leaves out all else, because marks such as `cache_control` move from turn to turn."""
    parts = [_field(part, "text") for part in content] if isinstance(content, (list, tuple)) else [content]
    return "".join(part for part in parts if isinstance(part, str))


def _field(value: Any, name: str) -> Any:
    """Of a mapping, or of a model of an SDK. An array, which has no truth value, counts as missing."""
    found = value.get(name) if isinstance(value, Mapping) else getattr(value, name, None)
    return found if isinstance(found, Sequence) else None
