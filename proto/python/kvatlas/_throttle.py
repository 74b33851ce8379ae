"""The share of calls that an overloaded or failing server should get, and when a refused call is repeated."""

from __future__ import annotations

import random
import time
from typing import Callable, TypeVar

from ._errors import Error

T = TypeVar("T")

_THROTTLED_SECONDS = 1
_TOKENS_PER_ANSWER = 1.2
_TOKENS_PER_SECOND = 10
_TOKENS_MAX = 32

# A caller with more time than this is a batch job. A scheduler would rather have the refusal.
_PATIENT_SECONDS = 10
_FIRST_PAUSE_SECONDS = 1
_PAUSE_SECONDS_MAX = 8


def with_backoff(call: Callable[[], T], deadline: float) -> T:
    """Repeats a refused call after growing pauses, while the deadline is far away."""
    pause = _FIRST_PAUSE_SECONDS
    while True:
        try:
            return call()
        except Error as error:
            if error.code != "resource_exhausted" or deadline - time.monotonic() <= _PATIENT_SECONDS:
                raise

        # The caller may have seeded the shared generator.
        time.sleep(random.SystemRandom().uniform(pause / 2, pause))
        pause = min(2 * pause, _PAUSE_SECONDS_MAX)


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
