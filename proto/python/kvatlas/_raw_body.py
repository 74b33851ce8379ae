"""A request body in bytes. The client reads only as much of it as it must."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any

from ._errors import invalid

BYTES_TYPES = (bytes, bytearray, memoryview)
FIELDS = ("chat", "completion", "responses", "messages")

_LIST = re.compile(r'"(messages|input|prompt)"\s*:\s*\[\s*')
_COMMA = re.compile(r"\s*,\s*")
_SYSTEM_PROMPTS = {"messages": "system", "responses": "instructions"}
_DECODER = json.JSONDecoder()


def between_braces(field: str, body: Any, *, parse: bool) -> bytes:
    """The body in UTF-8, from its first brace to its last. Without `parse`, anything may lie between them."""
    try:
        content = _in_utf8(body).strip(b" \t\r\n")
        if parse and content:
            json.loads(content.decode())
    except (ValueError, RecursionError) as error:
        raise invalid(field, f"the bytes cannot be read: {error}; expected one JSON object") from error

    if not content:
        raise invalid(field, "the body is empty; expected one JSON object")
    if not (content.startswith(b"{") and content.endswith(b"}")):
        raise invalid(field, "the bytes are no JSON object; expected a whole request body")
    return content


def abridged(field: str, body: Any, read: Callable[[Iterator[Any]], object]) -> Any:
    """The parsed body, with at least its system prompt and the messages that `read` takes. `None` if invalid."""
    with suppress(ValueError, RecursionError):
        text = _in_utf8(body).decode()
        with suppress(ValueError, KeyError):
            return _parse_beginning(field, text, read)
        return json.loads(text)
    return None


def _in_utf8(body: Any) -> bytes:
    content = bytes(body)
    encoding = json.detect_encoding(content)
    return content if encoding == "utf-8" else content.decode(encoding).encode()


def _parse_beginning(field: str, text: str, read: Callable[[Iterator[Any]], object]) -> Any:
    """Raises `ValueError` if a name that it has found belongs to a nested object."""
    found = _LIST.search(text)
    if not found:
        raise ValueError("the body has no list of messages")
    members = json.loads(text[: found.end()] + "]}")

    # SDKs write the system prompt after the messages.
    name = _SYSTEM_PROMPTS.get(field)
    if name and name not in members and (start := text.rfind(f'"{name}"', found.end())) >= 0:
        members[name] = json.loads("{" + text[start:])[name]

    read(_parse_messages(text, found.end(), members[found[1]]))
    return members


def _parse_messages(text: str, offset: int, parsed: list[Any]) -> Iterator[Any]:
    """Also appends each message to `parsed`. Ends at anything else, such as a token ID."""
    while True:
        message, offset = _DECODER.raw_decode(text, offset)
        parsed.append(message)
        yield message

        comma = _COMMA.match(text, offset)
        if not comma or not isinstance(message, dict):
            return
        offset = comma.end()
