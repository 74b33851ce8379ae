"""What the plugins share: their settings, and when they leave the choice to their host."""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Collection, Sequence
from typing import Any, NamedTuple

from ._asynchronous import AsyncClient
from ._client import DEFAULT_URL
from ._errors import Error
from ._picks import Picks
from ._raw_body import FIELDS
from ._reports import _field
from ._types import PickRequest

_PAUSE_SECONDS = 5
_QUIET_SECONDS = 60
# A batch gets this much time for each further request, up to the time that KVAtlas spends on a batch.
_BATCHED_REQUEST_SECONDS = 0.05
_BATCH_SECONDS_MAX = 10
# Hosts do not report every request that they drop after routing. A pick that is not sent in this time is withdrawn.
UNSENT_SECONDS = 5


class Signals(NamedTuple):
    """What KVAtlas receives from an engine."""

    address: str
    has_metrics: bool
    has_events: bool


class WrongModelError(Error):
    """The engines would not answer with the model that the request names, so the host must not send it."""


class Advisor:
    """Asks KVAtlas on behalf of a host. Only a wrong model fails a request."""

    def __init__(
        self,
        url: str | Sequence[str] | None = None,
        *,
        token_file: str | None = None,
        ca: str | None = None,
        timeout: float = 2.0,
    ) -> None:
        """What is not given comes from the variables that the `kvatlas` commands read."""
        token_file = token_file or os.environ.get("KVATLAS_TOKEN_FILE") or None
        url = url or os.environ.get("KVATLAS_HTTP") or DEFAULT_URL
        self._client = AsyncClient(url, timeout=timeout, token_file=token_file, ca=ca or os.environ.get("KVATLAS_CA"))
        self.timeout = float(timeout)
        self._paused_until = 0.0
        self._last_seen: dict[str, float] = {}

    @property
    def is_paused(self) -> bool:
        """KVAtlas has just timed out, and is not asked."""
        return time.monotonic() < self._paused_until

    async def place(
        self, model: str, requests: Sequence[PickRequest], candidates: Sequence[str], *, checks_model: bool = False
    ) -> Picks | None:
        """One pick for each request, or `None` if the host has to choose.

        `checks_model` is for a host whose engines select the weights by this name. It may raise `WrongModelError`.
        """
        if self.is_paused:
            return None
        if self._paused_until:  # Only this call finds out whether KVAtlas answers again.
            self._paused_until = time.monotonic() + _PAUSE_SECONDS
        try:
            more_seconds = min((len(requests) - 1) * _BATCHED_REQUEST_SECONDS, _BATCH_SECONDS_MAX)
            timeout = self.timeout + more_seconds
            picks = await self._client.pick_batch(model, requests, candidates=candidates, timeout=timeout)
        except Error as error:
            self._paused_until = time.monotonic() + _PAUSE_SECONDS if error.code == "deadline_exceeded" else 0
            if checks_model and error.field == "model":
                raise WrongModelError(error.code, str(error)) from None
            self.warn("away" if error.retryable else error.code, str(error))
            return None
        self._paused_until = 0
        if unknown := picks[0].unknown_candidates:
            # These engines would never get a request.
            picks.cancel()
            self.warn("unknown", f"its pool lacks {', '.join(unknown)}; start it with `--endpoint candidates`")
            return None
        return picks

    async def signals(self, addresses: Collection[str]) -> list[Signals]:
        """Of the engines with these addresses. Empty if KVAtlas does not say."""
        if self._paused_until:
            return []
        client = self._client._client

        def read_pool(timeout: float) -> Any:
            return client._call("/v1/pool", None, client._deadline(timeout), lambda pool: pool["endpoints"])

        try:
            pool = await self._client._run(read_pool, None)
            indexed = await self._client.endpoints()
        except Error:
            return []

        # An engine may announce itself without its port.
        publishers = {each.address for each in indexed if each.trust != "estimated"}
        return [
            Signals(address, bool(each.get("load")), address in publishers or address.rpartition(":")[0] in publishers)
            for each in pool
            if (address := each["address"]) in addresses
        ]

    async def place_unchanged(self, model: str, request: PickRequest, candidates: Sequence[str]) -> Picks | None:
        """For a host that cannot change the body's `model`. May raise `WrongModelError`."""
        sent = next((_field(body, "model") for name, body in request.items() if name in FIELDS), None)
        # If `model` is not the body's, the application selects it by other means.
        checks_model = bool(sent) and model in ("", sent)

        picks = await self.place(model, [request], candidates, checks_model=checks_model)
        if picks and checks_model and picks[0].model.endswith(f":{sent}"):
            picks.cancel()
            text = f"SGLang would answer `{sent}` with its base model: if that is an adapter, name it "
            raise WrongModelError("invalid_argument", text + f"`{picks[0].model}`, or use `kvatlas gateway`")
        return picks

    def warn(self, cause: str, text: str, lacking: str = "KVAtlas") -> None:
        """Logs once for each cause, and again only after a minute without it."""
        now = time.monotonic()
        if cause not in self._last_seen or now - self._last_seen[cause] > _QUIET_SECONDS:
            logging.getLogger("kvatlas").warning("Routing without %s: %s", lacking, text)
        self._last_seen[cause] = now
