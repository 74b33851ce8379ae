"""Routing for verl: `router_class: kvatlas.verl.Router` in the file that `rollout.router_config_path` names."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping
from typing import Any
from uuid import uuid4

from verl.workers.rollout.router import GlobalRequestLoadBalancer

from ._picks import Pick
from ._plugin import Advisor
from ._types import PickRequest

# verl releases every request, and a rollout may take this long.
_TTL_SECONDS = 3600
# How often to ask whether the engines have begun to publish events.
_EVENTS_CHECK_SECONDS = 5


class Router(GlobalRequestLoadBalancer):  # type: ignore[misc]
    """verl's default router, with KVAtlas as its first choice."""

    def __init__(self, servers: dict[str, Any], config: Mapping[str, Any]) -> None:
        """Takes `model`, `url`, `token_file`, `ca` and `timeout` from the router's file."""
        super().__init__(servers)
        settings = {name: value for name, value in config.items() if name != "router_class"}
        self._model = str(settings.pop("model", None) or "")  # YAML reads the name of verl's adapter as a number.
        self._advisor = Advisor(**settings)
        self._picks: dict[tuple[str, str | None], list[Pick]] = {}
        self._waiting: list[PickRequest] = []
        self._next_batch: asyncio.Task[list[Pick] | None] | None = None
        self._one_batch = asyncio.Lock()
        # A new salt for each rebalancing. No earlier prompt matches a request that has it.
        self._salt: str | None = None
        self._to_rebalance: set[str] = set()
        self._has_events = False
        self._next_events_check = 0.0

    def require_acquire_fields(self) -> list[str]:
        return ["prompt_ids"]

    def require_release_fields(self) -> list[str]:
        return ["request_id"]

    async def acquire_server(self, request_id: str, prompt_ids: Any = None) -> tuple[str, Any]:
        if prompt_ids is None:
            self._advisor.warn("no prompt", "a request has no `prompt_ids`; pass them to `acquire_server`")
        pick = await self._ask(request_id, prompt_ids) if prompt_ids is not None and self._servers else None
        if pick and pick.endpoint.candidate in self._servers:
            self._picks.setdefault((pick.endpoint.candidate, request_id), []).append(pick)
            # The base class follows this entry, also for later turns while KVAtlas is away.
            self._request_id_to_server[request_id] = pick.endpoint.candidate
        elif pick:
            pick.cancel()
        server: tuple[str, Any] = super().acquire_server(request_id)
        return server

    def release_server(self, server_id: str, request_id: str | None = None) -> None:
        super().release_server(server_id, request_id)
        if picks := self._picks.pop((server_id, request_id), None):
            picks.pop(0).done()
        if picks:
            self._picks[server_id, request_id] = picks

    def clear_sticky_cache(self) -> Any:
        """verl calls it to spread the rollouts anew, mostly before it empties the engines' caches."""
        self._salt = uuid4().hex
        self._to_rebalance = {str(each) for each in (*self._request_id_to_server, *(key[1] for key in self._picks))}
        self._next_events_check = 0.0
        return super().clear_sticky_cache()

    async def _ask(self, request_id: str, prompt_ids: Any) -> Pick | None:
        """verl sends the samples of a prompt one by one. Those that arrive during a call form the next batch."""
        position = len(self._waiting)
        self._waiting.append({"tokens": prompt_ids, "request_id": str(request_id), "ttl": _TTL_SECONDS})
        self._next_batch = self._next_batch or asyncio.create_task(self._place_waiting())

        def withdraw(batch: asyncio.Task[list[Pick] | None]) -> None:
            if not batch.cancelled() and (placed := batch.result()):
                placed[position].cancel()

        batch = self._next_batch
        try:
            picks = await asyncio.shield(batch)
        except asyncio.CancelledError:
            batch.add_done_callback(withdraw)
            raise
        return picks[position] if picks else None

    async def _place_waiting(self) -> list[Pick] | None:
        async with self._one_batch:
            if self._salt and not self._has_events and time.monotonic() >= self._next_events_check:
                signals = await self._advisor.signals(list(self._servers))
                self._has_events = any(each.has_events for each in signals)
                self._next_events_check = time.monotonic() + _EVENTS_CHECK_SECONDS
            requests, self._waiting, self._next_batch = self._waiting, [], None
            self._hide_earlier_prompts(requests)
            return await self._advisor.place(self._model, requests, list(self._servers)) if self._servers else None

    def _hide_earlier_prompts(self, requests: list[PickRequest]) -> None:
        """The engines never get the salt, so a salted request matches no events.

        Engines with events tell what they still hold, but only with their next request. There the salt is for each
        earlier rollout's next turn. Without events KVAtlas goes by the prompts sent before, so all requests get it.
        """
        for request in requests:
            if not self._has_events or request["request_id"] in self._to_rebalance:
                request["cache_salt"] = self._salt
        self._to_rebalance.difference_update(request["request_id"] for request in requests)
