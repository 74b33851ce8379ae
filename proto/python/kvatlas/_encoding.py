"""Arguments to the JSON of a request."""

from __future__ import annotations

import json
import math
import struct
from array import array
from binascii import b2a_base64
from collections.abc import Mapping, Sequence
from typing import Any

from ._errors import Error, invalid
from ._raw_body import BYTES_TYPES, FIELDS, between_braces

# For `objects` of `encode`. A test compares them with the API's description.
SCORE_OBJECTS = ("weights", "estimation")
PICK_OBJECTS = ()

_DURATIONS = ("ttl", "lifetime")
_TOKENS = "expected one sequence, array or tensor of integers from 0 to 4294967295"


def encode(request: Mapping[str, Any], *, objects: Sequence[str] | None = None) -> bytes:
    """Leaves out `None`. Token IDs are packed as `token_ids_le`.

    A body in bytes could add fields, as `{},"limit":1,"weights":{}` does. It is parsed to rule that out, unless
    `objects` names all fields of the route that take an object and are no prompt. Those are then all sent, and
    the body comes last. It ends with a brace, so the last field that it adds has an object as its value. That is
    a duplicate or a second prompt, and the server refuses both. This does not hold for a request in a list.
    """
    fields = {name: value for name, value in request.items() if value is not None}
    try:
        _wrap_messages(fields)
        raw_names = [name for name in FIELDS if isinstance(fields.get(name), BYTES_TYPES)]
        raw = {name: between_braces(name, fields.pop(name), parse=objects is None) for name in raw_names}
        if len(raw) > 1:
            raise invalid("input", f"{' and '.join(raw)} are set; set one of them")
        if raw and objects:
            fields = {**dict.fromkeys(objects), **fields}
        for name in _DURATIONS:
            if name in fields:
                fields[f"{name}_ms"] = math.ceil(float(fields.pop(name)) * 1000)
        packed = _little_endian(fields["tokens"]) if "tokens" in fields else b""
        if packed:
            del fields["tokens"]
        elif "tokens" in fields:
            fields["tokens"] = []
        # Half a surrogate pair becomes the escape that JSON has for it.
        body = _JSON.encode(fields).encode(errors="backslashreplace")
    except Error:
        raise
    except (TypeError, ValueError, OverflowError, RecursionError) as error:
        raise invalid(None, f"the request cannot be sent: {error}") from error
    for name, content in raw.items():
        body = _with_last_member(body, name, content)
    if not packed:
        return body
    # Base64 needs no escaping, which would take longer than all else.
    rest = b"," + body[1:] if fields or raw else b"}"
    return b'{"token_ids_le":"%b"%b' % (b2a_base64(packed, newline=False), rest)


def _with_last_member(body: bytes, name: str, value: bytes) -> bytes:
    opening = b"{" if body == b"{}" else body[:-1] + b","
    return b'%b"%b":%b}' % (opening, name.encode(), value)


def _wrap_messages(fields: dict[str, Any]) -> None:
    """A list of messages is short for a chat's body."""
    messages = fields.get("messages")
    if messages is None or isinstance(messages, (Mapping, str, *BYTES_TYPES)) or hasattr(messages, "model_dump"):
        return
    if "chat" in fields:
        raise invalid("input", "both `chat` and `messages` are set; set one of them")
    names = ("messages", "tools", "chat_template_kwargs", "cache_salt")
    fields["chat"] = {name: fields.pop(name) for name in names if name in fields}


def _little_endian(tokens: Any) -> bytes:
    try:
        if hasattr(tokens, "__array__"):
            ids = (tokens.cpu() if hasattr(tokens, "cpu") else tokens).__array__()
            # Tokenizers return one prompt as a batch of one.
            is_row = ids.ndim == 1 or ids.shape[:-1] == (1,)
            if is_row and (ids.size == 0 or (ids.dtype.kind in "iu" and 0 <= ids.min() and ids.max() <= 0xFFFFFFFF)):
                return bytes(ids.astype("<u4").tobytes())
            seen = f"an array of {ids.dtype} with the shape {ids.shape}, or numbers out of range"
        # An `array` is no `Sequence` in Python 3.9.
        elif isinstance(tokens, (Sequence, array)) and not isinstance(tokens, (str, bytes, bytearray)):
            return struct.pack(f"<{len(tokens)}I", *tokens)
        else:
            seen = f"a {type(tokens).__name__}"
    except (struct.error, TypeError, RuntimeError) as error:
        seen = f"an element that does not fit ({error})"
    raise invalid("tokens", f"found {seen}; {_TOKENS}")


def _plain(value: Any) -> Any:
    """Never reads an iterator, because the caller still has to send its elements to the engine."""
    if hasattr(value, "tolist"):
        return value.tolist()
    if hasattr(value, "model_dump"):  # The messages of OpenAI's and Anthropic's SDKs.
        return value.model_dump(exclude_unset=True, by_alias=True)
    if isinstance(value, Mapping):
        return dict(value)
    if isinstance(value, Sequence) and not isinstance(value, (bytes, bytearray)):
        return list(value)
    raise TypeError(f"found a {type(value).__name__}; expected what JSON has, an array or a pydantic model")


_JSON = json.JSONEncoder(ensure_ascii=False, separators=(",", ":"), default=_plain)
