"""Reports about requests, which are sent in the background."""

from __future__ import annotations

import logging
import math
import os
import socket
import threading
import time
from collections import deque
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any, NamedTuple, TypeVar

from ._encoding import encode
from ._errors import Error, invalid
from ._servers import REQUEST_BYTES, Server

R = TypeVar("R", bound="OpenRequest")

# The longest time that a report waits for an urgent one.
_LINGER_SECONDS = 0.1
_WARNING_INTERVAL_SECONDS = 60

_log = logging.getLogger("kvatlas")


class ReportApi(NamedTuple):
    path: str
    # The limits of one call. The queue holds as many reports.
    reports_max: int
    bytes_max: int
    # After each call, so that reports gather under load.
    pause_seconds: float = 0
    names_scheduler: bool = False
    quiet_codes: tuple[str, ...] = ()


PICK_REPORTS = ReportApi("/v1/pick/report", reports_max=16384, bytes_max=REQUEST_BYTES)
ROUTE_REPORTS = ReportApi(
    "/v1/routes/report",
    reports_max=1024,
    bytes_max=1 << 20,
    pause_seconds=0.01,
    names_scheduler=True,
    # During a rolling upgrade, a load balancer may pass reports to a scorer of version 0.6.0.
    quiet_codes=("not_found", "permission_denied", "unimplemented"),
)


class OpenRequest:
    """A request with a ticket. The first of `done`, `failed` and `cancel` ends it.

    Leaving a `with` block calls `done`, or `cancel` after an exception. No method waits for the network.
    """

    _has_ended = False

    def done(self, usage: Any = None) -> None:
        """`usage` is the response's, as a mapping or an object. It is compared with the prediction."""
        self._end("done", **_token_counts(usage))

    def failed(self, status: int | None = None) -> None:
        """The engine answered with this HTTP status, or not at all."""
        self._end("failed", status=status if isinstance(status, int) and 400 <= status < 600 else None)

    def cancel(self) -> None:
        """The request was not sent, or its client has left."""
        self._end("cancelled")

    def __enter__(self: R) -> R:
        return self

    def __exit__(self, exception: object, *_: object) -> None:
        self._end("done" if exception is None else "cancelled")

    def _end(self, event: str, **details: Any) -> None:
        if not self._has_ended:
            self._has_ended = True
            self._report(event, **details)

    def _report(self, event: str, **details: Any) -> None:
        raise NotImplementedError


class RouteReport(OpenRequest):
    """A request that a caller of `score` has sent to an endpoint. Its times count from its creation."""

    def __init__(self, ticket: str, endpoint: str, prefill: str | None, reporter: Reporter) -> None:
        # One wrong report would fail all that are sent with it.
        for name, value in (("endpoint", endpoint), ("prefill", prefill or "")):
            if not isinstance(value, str) or not value.isprintable():
                raise invalid(name, f"found {value!r}; expected one of the candidates")

        self._route = {"ticket": ticket, "endpoint": endpoint, "prefill": prefill or None}
        self._reporter = reporter
        self._sent_at = time.monotonic()
        self._first_token_ms: int | None = None
        if ticket:
            reporter.add({**self._route, "event": "sent"})

    def first_token(self) -> None:
        """Notes the TTFT, which is reported at the end."""
        if self._first_token_ms is None:
            self._first_token_ms = self._elapsed_ms()

    def _report(self, event: str, **details: Any) -> None:
        if self._route["ticket"]:
            times = {"first_token_ms": self._first_token_ms, "duration_ms": self._elapsed_ms()}
            self._reporter.add({**self._route, "event": event, **times, **details}, is_urgent=False)

    def _elapsed_ms(self) -> int:
        return round(1000 * (time.monotonic() - self._sent_at))


class Reporter:
    """Sends reports to the server that gave the tickets, in bulk and from a thread of its own.

    A lost report costs little, so none is repeated, and a full queue drops its oldest.
    """

    _pid: int
    _is_scheduled: bool

    def __init__(self, server: Server, api: ReportApi, timeout: float) -> None:
        self._server, self._api, self._timeout = server, api, timeout
        self._warned_at = -math.inf
        self._reset()

    def add(self, report: Mapping[str, Any], *, is_urgent: bool = True) -> None:
        encoded = encode(report)
        if self._pid != os.getpid():
            self._reset()

        self._queue.append(encoded)
        self._is_used = True
        if is_urgent:
            self._is_due.set()

        if not self._is_scheduled:
            self._is_scheduled = True
            try:
                self._thread.submit(self._send_when_due)
            except RuntimeError:  # The interpreter is ending, and starts no thread.
                self._send()

    def flush(self) -> None:
        if self._pid == os.getpid() and self._is_used:
            self._is_due.set()
            with suppress(RuntimeError):
                self._thread.submit(self._send).result()

    def _reset(self) -> None:
        """A forked process has neither the thread nor the duty to send its parent's reports."""
        self._queue: deque[bytes] = deque(maxlen=self._api.reports_max)
        self._thread = ThreadPoolExecutor(1, "kvatlas-reports")
        self._is_due = threading.Event()
        self._is_used = self._is_scheduled = False
        self._pid = os.getpid()

    def _send_when_due(self) -> None:
        self._is_due.wait(_LINGER_SECONDS)
        self._send()
        if self._api.pause_seconds:
            time.sleep(self._api.pause_seconds)

    def _send(self) -> None:
        self._is_due.clear()
        self._is_scheduled = False
        reports = [self._queue.popleft() for _ in range(len(self._queue))]

        try:
            for body in self._bodies(reports):
                answer = self._server.call(self._api.path, body, time.monotonic() + self._timeout, dict)
                if warnings := answer.get("warnings"):
                    self._warn(f"{self._server.name} warns about reports: {'; '.join(warnings)}")
        except Error as error:
            log = _log.debug if error.retryable or error.code in self._api.quiet_codes else self._warn
            log(f"up to {len(reports)} reports are lost: {error}")

    def _bodies(self, reports: list[bytes]) -> Iterator[bytes]:
        scheduler = socket.gethostname() if self._api.names_scheduler else None
        head = encode({"scheduler": scheduler, "reports": []}).removesuffix(b"]}")
        room = self._api.bytes_max - len(head) - len(b"]}")

        batch: list[bytes] = []
        size = 0
        for report in reports:
            if batch and size + len(report) > room:
                yield head + b",".join(batch) + b"]}"
                batch, size = [], 0
            batch.append(report)
            size += len(report) + 1
        if batch:
            yield head + b",".join(batch) + b"]}"

    def _warn(self, text: str) -> None:
        if time.monotonic() - self._warned_at >= _WARNING_INTERVAL_SECONDS:
            self._warned_at = time.monotonic()
            _log.warning(text)


def _token_counts(usage: Any) -> dict[str, int]:
    """Reads the usage of a chat, a completion, the Responses API or Anthropic's Messages API."""
    details = _field(usage, "prompt_tokens_details") or _field(usage, "input_tokens_details")
    prompt = _count(usage, "prompt_tokens", "input_tokens")
    cached = _count(details or usage, "cached_tokens", "cache_read_input_tokens")

    # Anthropic's `input_tokens` leaves these out.
    if prompt is not None:
        prompt += sum(_count(usage, name) or 0 for name in ("cache_read_input_tokens", "cache_creation_input_tokens"))

    completion = _count(usage, "completion_tokens", "output_tokens")
    counts = {"prompt_tokens": prompt, "cached_tokens": cached, "completion_tokens": completion}
    # One wrong report would fail all that are sent with it.
    return {name: count for name, count in counts.items() if count is not None and 0 <= count < 1 << 32}


def _count(value: Any, *names: str) -> int | None:
    """The first of these fields that is an integer."""
    return next((count for name in names if type(count := _field(value, name)) is int), None)


def _field(value: Any, name: str) -> Any:
    return value.get(name) if isinstance(value, Mapping) else getattr(value, name, None)
