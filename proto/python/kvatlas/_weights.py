"""Computes `weighted_tokens` for scorers up to version 0.4.0, which do not send it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

_ATTENTION_ONLY_WEIGHT = 0.9
_SUSPECT_WEIGHT = 0.5


def weighted_tokens(result: Mapping[str, Any], answer: Mapping[str, Any]) -> int:
    """`result` is one of the answer's endpoints or peers, as JSON has them."""
    reusable, matched, block_size = result["reusable_tokens"], result["matched_tokens"], result["block_size"]

    # The tiers' weights are known only through `score`, which is a share of the prompt.
    prompt_tokens = _prompt_tokens(result["address"], answer)
    tokens: float = min(result["score"] * prompt_tokens, reusable) if prompt_tokens else reusable

    if block_size and matched // block_size > result["matched_blocks"]:
        tokens += _ATTENTION_ONLY_WEIGHT * (matched - reusable)
    if result["trust"] == "suspect" and result.get("trust_reason") != "upper_bound":
        tokens *= _SUSPECT_WEIGHT
    return int(tokens + 0.5)


def _prompt_tokens(address: str, answer: Mapping[str, Any]) -> int | None:
    renderings = (each for each in answer.get("renderings", ()) if address in each["addresses"])
    tokens: int | None = next(renderings, answer).get("prompt_tokens")
    return tokens
