"""Has the system end a connection after 25 s of silence, also during a call with a longer timeout."""

from __future__ import annotations

import errno
import socket
import ssl
from contextlib import suppress

# Five keepalive probes fit into the user timeout, so that a few lost packets end no call.
_TCP_OPTIONS = {"TCP_KEEPIDLE": 10, "TCP_KEEPINTVL": 3, "TCP_KEEPCNT": 5, "TCP_USER_TIMEOUT": 25_000}
# The system reports an earlier ICMP error in place of its timeout.
_DEAD_ERRNOS = (errno.ETIMEDOUT, errno.EHOSTUNREACH, errno.ENETUNREACH)


def set_options(stream: socket.socket) -> None:
    stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    stream.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)

    for name, value in _TCP_OPTIONS.items():
        # Only Linux has all of them.
        with suppress(AttributeError, OSError):
            stream.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)


def is_closed_or_dead(error: BaseException) -> bool:
    """Whether the server or the system has ended the connection. The timeout of a call has no `errno`."""
    if isinstance(error, (ConnectionError, ssl.SSLEOFError, ssl.SSLZeroReturnError)):
        return True
    return isinstance(error, OSError) and error.errno in _DEAD_ERRNOS
