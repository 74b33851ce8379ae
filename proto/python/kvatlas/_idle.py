"""Open connections that wait for their next call."""

from __future__ import annotations

import math
import socket
import time
from collections import deque
from contextlib import suppress


class IdleConnections:
    """Threads may share it."""

    def __init__(self) -> None:
        # Each with the time at which it was kept, the oldest first.
        self._streams: deque[tuple[float, socket.socket]] = deque()

    def keep(self, stream: socket.socket) -> None:
        self._streams.append((time.monotonic(), stream))

    def take(self) -> socket.socket | None:
        """The connection that was used last."""
        try:
            return self._streams.pop()[1]
        except IndexError:
            return None

    def close(self, kept_before: float = math.inf) -> None:
        with suppress(IndexError):
            while True:
                kept_at, stream = self._streams.popleft()
                if kept_at > kept_before:
                    self._streams.appendleft((kept_at, stream))
                    return
                stream.close()
