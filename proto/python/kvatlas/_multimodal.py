"""Shortens images, audio and video in a request. Estimates compare only the end of an item's data."""

from __future__ import annotations

import re

# A smaller body stays whole, because with `scorer.engines.media` the scorer needs the real items.
WHOLE_BODY_BYTES_MAX = 4 << 20
_KEPT_BYTES = 4096

# A string that is a data URL or base64, as in `is_multimodal_data` of the scorer. Some encoders write `/` as `\/`.
_ITEM_START = re.compile(rb'"(?<!\\")(?=data:|(?:[\w+/=-]|\\(?=/)){1024})')
# The end of a value that is a valid string by itself. A cut within another escape or character would break the JSON.
_ITEM_END = re.compile(rb'(?:[ !#-\[\]-~]|\\[/nr])*"(?!\s*:)')


def with_shortened_items(body: bytes) -> bytes:
    pieces = []
    copied_to = searched_to = 0
    while (found := _ITEM_START.search(body, searched_to)) and (end := body.find(b'"', found.end())) >= 0:
        kept_from = end - _KEPT_BYTES
        if kept_from > found.end() and _ITEM_END.match(body, kept_from):
            pieces.append(body[copied_to : found.end()])
            copied_to = kept_from
        searched_to = end + 1

    return b"".join([*pieces, body[copied_to:]])
