"""Finds the processes behind a host name with several addresses, such as a headless Service."""

from __future__ import annotations

import ipaddress
import math
import socket
import threading
import time
from contextlib import suppress
from itertools import zip_longest

from ._servers import Server

_LOOKUP_INTERVAL_SECONDS = 5
# Calls wait for a lookup only if the one before it is so old, and only for a moment.
_STALE_SECONDS = 15
_WAIT_SECONDS = 0.5


class NamedServers:
    """The processes behind one URL. Lookups run in a thread, because they have no timeout."""

    def __init__(self, by_name: Server) -> None:
        self.servers = [by_name]
        self._by_name = by_name
        self._is_ip_address = _is_ip_address(by_name.host)
        self._lookup: threading.Thread | None = None
        self._began_at = -math.inf
        self._awaited_until = -math.inf

    def refresh(self, deadline: float) -> None:
        """Begins a lookup if one is due. Threads may begin two, which does no harm."""
        if self._is_ip_address:
            return

        now = time.monotonic()
        age = now - self._began_at
        if age >= _LOOKUP_INTERVAL_SECONDS and not (self._lookup and self._lookup.is_alive()):
            self._began_at = now
            if age >= _STALE_SECONDS:
                self._awaited_until = now + _WAIT_SECONDS

            lookup = threading.Thread(target=self._look_up, name="kvatlas-dns", daemon=True)
            with suppress(RuntimeError):  # An interpreter that is ending starts no thread.
                lookup.start()
                self._lookup = lookup

        if self._lookup and now < self._awaited_until:
            self._lookup.join(min(self._awaited_until - now, (deadline - now) / 4))

    def _look_up(self) -> None:
        try:
            found = _addresses(self._by_name.host)
        except OSError:
            # The processes may well outlive the name server.
            return

        before = self.servers
        if len(found) > 1:
            # Known servers keep their order, because picks prefer the first.
            kept = {server.addresses: server for server in before if server.addresses in found}
            added = [self._by_name.at(addresses) for addresses in found if addresses not in kept]
            self.servers = [*kept.values(), *added]
        else:
            self.servers = [self._by_name]

        for server in before:
            if server not in self.servers:
                server.close()


def _is_ip_address(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


def _addresses(host: str) -> list[tuple[str, ...]]:
    """The addresses to try for each process, in the resolver's order.

    A process may have an IPv4 and an IPv6 address, and listen on only one. So each gets one of each family.
    """
    records = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    resolved = [str(address[0]) for *_, address in records]

    by_family: dict[int, set[str]] = {}
    for family, *_, address in records:
        by_family.setdefault(family, set()).add(str(address[0]))

    pairs = zip_longest(*(sorted(addresses) for addresses in by_family.values()))
    processes = [tuple(address for address in pair if address) for pair in pairs]
    return sorted(processes, key=lambda addresses: resolved.index(addresses[0]))
