"""A decision, and the reports about its request."""

from __future__ import annotations

import logging
import os
import time
from collections import deque
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from ._encoding import encode
from ._errors import Error, invalid
from ._servers import Server
from ._types import known

_REPORTS_PER_CALL = 16384


class Reporter:
    """Sends reports to the server that gave the tickets, in bulk and from a thread of its own.

    A report that is lost costs little, because the ticket expires.
    """

    _pid: int
    _is_scheduled: bool

    def __init__(self, server: Server, timeout: float) -> None:
        self._server, self._timeout = server, timeout
        self._reset()

    def add(self, report: Mapping[str, Any]) -> None:
        encoded = encode(report)
        if self._pid != os.getpid():
            self._reset()
        self._queue.append(encoded)
        self._is_used = True
        if not self._is_scheduled:
            self._is_scheduled = True
            try:
                self._thread.submit(self._send)
            except RuntimeError:  # The interpreter is ending, and starts no thread.
                self._send()

    def flush(self) -> None:
        if self._pid == os.getpid() and self._is_used:
            with suppress(RuntimeError):
                self._thread.submit(self._send).result()

    def _reset(self) -> None:
        """A forked process has neither the thread nor the duty to send its parent's reports."""
        self._queue: deque[bytes] = deque(maxlen=_REPORTS_PER_CALL)
        self._thread = ThreadPoolExecutor(1, "kvatlas-reports")
        self._is_used = self._is_scheduled = False
        self._pid = os.getpid()

    def _send(self) -> None:
        self._is_scheduled = False
        reports = [self._queue.popleft() for _ in range(len(self._queue))]
        if not reports:
            return
        body = b'{"reports":[%b]}' % b",".join(reports)
        try:
            self._server.call("/v1/pick/report", body, time.monotonic() + self._timeout, dict)
        except Error as error:
            level = logging.DEBUG if error.retryable else logging.WARNING
            logging.getLogger("kvatlas").log(level, "%d reports are lost: %s", len(reports), error)


@dataclass(frozen=True)
class PickedEndpoint:
    address: str  # `ip:port`.
    url: str  # Without `/v1`.
    candidate: str  # As the request spelled it. Empty without candidates.
    reusable_tokens: int
    rank: int | None = None


class Pick:
    """Where a request goes. It counts as load there until `done`, `failed` or `cancel`; the first of them counts.

    Leaving a `with` block calls `done`, or `cancel` after an exception. No method waits for the network.
    """

    def __init__(self, answer: Mapping[str, Any], reporter: Reporter) -> None:
        self.endpoints = [known(PickedEndpoint, each) for each in answer["endpoints"]]  # The choice, then fallbacks.
        self._endpoint = self.endpoints[0]
        self.headers: dict[str, str] = answer["headers"]  # To send to the first endpoint, such as its rank.
        self.source: dict[str, Any] | None = answer.get("source")  # Where it is to fetch a prefix: `address`, `tokens`.
        self.prefill: dict[str, Any] | None = answer.get("prefill")  # An SGLang that gets the request too: `url`.
        self.model: str = answer["model"]
        self.reason: str = answer["reason"]
        self.mode: str = answer["mode"]
        self.prompt_tokens: int = answer["prompt_tokens"]
        self.unknown_candidates: list[str] = answer["unknown_candidates"]
        self.request_id: str = answer["request_id"]  # For `kvatlas why`.
        self.ticket: str = answer["ticket"]
        self._reporter = reporter
        self._has_ended = False

    @property
    def endpoint(self) -> PickedEndpoint:
        """Set it to the fallback that you use, or to its address, URL or candidate."""
        return self._endpoint

    @endpoint.setter
    def endpoint(self, used: PickedEndpoint | str) -> None:
        for each in self.endpoints:
            if used and used in (each, each.address, each.url, each.candidate):
                self._endpoint = each
                return
        raise invalid("endpoint", f"{used!r} is none of this pick's endpoints")

    @property
    def url(self) -> str:
        return self.endpoint.url

    @property
    def extra_body(self) -> dict[str, Any]:
        """The members to add to the request's body, for `source` or `prefill`. Empty for a fallback."""
        if self.endpoint is not self.endpoints[0]:
            return {}
        if self.prefill:
            members = {name: self.prefill[name] for name in ("bootstrap_host", "bootstrap_port", "bootstrap_room")}
            if self.prefill.get("rank") is not None:
                members["disagg_prefill_dp_rank"] = self.prefill["rank"]
            return members
        if not self.source:
            return {}
        named = {name: self.source[name] for name in ("kv_request_id", "remote_host", "remote_port")}
        return {"kv_transfer_params": {"remote_kv_source": named}}

    @property
    def prefill_extra_body(self) -> dict[str, Any]:
        """The members to add to the body for `prefill`. Empty if that engine needs no request."""
        members = self.extra_body if self.prefill else {}
        if "disagg_prefill_dp_rank" in members:
            members["routed_dp_rank"] = members["disagg_prefill_dp_rank"]
        return members

    def first_token(self) -> None:
        """The engine has computed the prompt. Repeating the call extends the `ttl`."""
        self._report("first_token")

    def done(self, usage: Any = None) -> None:
        """`usage` is that of a chat or completion, as a mapping or an object. It is compared with the prediction."""
        counts = {name: _field(usage, name) for name in ("prompt_tokens", "completion_tokens")}
        counts["cached_tokens"] = _field(_field(usage, "prompt_tokens_details"), "cached_tokens")
        # One wrong report would fail all that are sent with it.
        self._report("done", **{name: n for name, n in counts.items() if type(n) is int and 0 <= n < 1 << 32})

    def failed(self, status: int | None = None) -> None:
        """The engine answered with this HTTP status, or not at all."""
        self._report("failed", status=status if isinstance(status, int) and 400 <= status < 600 else None)

    def cancel(self) -> None:
        """The request was not sent, or its client has left."""
        self._report("cancelled")

    def __enter__(self) -> Pick:
        return self

    def __exit__(self, exception: object, *_: object) -> None:
        self._report("done" if exception is None else "cancelled")

    def __repr__(self) -> str:
        return f"Pick({self.endpoint}, reason={self.reason!r}, request_id={self.request_id!r})"

    def _report(self, event: str, **details: Any) -> None:
        if self._has_ended:
            return
        self._has_ended = event != "first_token"
        fallback = None if self.endpoint is self.endpoints[0] else self.endpoint.address
        self._reporter.add({"ticket": self.ticket, "event": event, "endpoint": fallback, **details})


class Picks(list[Pick]):
    """The picks of a batch. Leaving a `with` block ends those that have not ended."""

    def cancel(self) -> None:
        for pick in self:
            pick.cancel()

    def __enter__(self) -> Picks:
        return self

    def __exit__(self, exception: object, *_: object) -> None:
        for pick in self:
            pick.__exit__(exception)


def _field(value: Any, name: str) -> Any:
    return value.get(name) if isinstance(value, Mapping) else getattr(value, name, None)
