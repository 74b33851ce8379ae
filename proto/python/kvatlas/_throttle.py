"""The share of calls that an overloaded or failing server should get."""

from __future__ import annotations

import time

_THROTTLED_SECONDS = 1
_TOKENS_PER_ANSWER = 1.2
_TOKENS_PER_SECOND = 10
_TOKENS_MAX = 32


class Throttle:
    """A token bucket that applies for a moment after each failure. Threads may lose a count, which does no harm."""

    def __init__(self) -> None:
        self._tokens = 0.0
        self._refilled_at = 0.0
        self._expires_at = 0.0

    def is_exhausted(self) -> bool:
        now = time.monotonic()
        if now >= self._expires_at:
            return False

        self._add(_TOKENS_PER_SECOND * (now - self._refilled_at))
        self._refilled_at = now
        return self._tokens < 1

    def sent(self) -> None:
        """A call's first attempt is sent even without a token. The debt keeps retries away."""
        self._add(-1)

    def answered(self) -> None:
        self._add(_TOKENS_PER_ANSWER)

    def failed(self) -> None:
        now = time.monotonic()
        if now >= self._expires_at:
            self._tokens = _TOKENS_MAX
            self._refilled_at = now
        self._expires_at = now + _THROTTLED_SECONDS

    def _add(self, tokens: float) -> None:
        self._tokens = max(-_TOKENS_MAX, min(self._tokens + tokens, _TOKENS_MAX))
