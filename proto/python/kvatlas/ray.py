"""Routing for Ray Serve: `request_router_class: kvatlas.ray.Router` in a deployment's `request_router_config`."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from typing import Any

import ray
from ray.serve._private.constants import SERVE_CONTROLLER_NAME, SERVE_NAMESPACE
from ray.serve._private.request_router import PowerOfTwoChoicesRequestRouter

from ._picks import Pick, Picks
from ._plugin import UNSENT_SECONDS, Advisor, WrongModelError
from ._ray_body import forward_responses, prompt_of, why_no_body
from ._types import PickRequest

_TTL_SECONDS = 600
# With direct streaming the router does not see the end of a request. Its engine's metrics take over.
_UNOBSERVED_TTL_SECONDS = 10
# Ray passes over a replica that does not tell its queue's length within 0.1 s, and doubles that time with each try.
_PROBES = 5
# A replica gets no request for an adapter while it has this many requests more than another.
_ADAPTER_SPILL_REQUESTS = 8
_ROUTE_PREFIX_TTL_SECONDS = 30
_CONTROLLER_TIMEOUT_SECONDS = 2
_LOOKUP_TIMEOUT_SECONDS = 10
# By this time after its first request, an engine has shown its metrics and events.
_SIGNALS_SECONDS = 15
# A shorter prompt may fill no block, and so cause no event.
_EVENT_TOKENS = 256


class Router(PowerOfTwoChoicesRequestRouter):  # type: ignore[misc]
    """Ray's default router, with KVAtlas as its first choice."""

    def initialize_state(self, model: str = "", **settings: Any) -> None:
        """Takes `model`, `url`, `token_file`, `ca` and `timeout` from `request_router_kwargs`."""
        self._model = model
        self._advisor = Advisor(**settings)
        # Calls that one incoming request makes share its internal id.
        self._picks: dict[tuple[Any, str], list[Pick]] = {}
        self._unsent: set[Pick] = set()
        # For each replica, the directly streamed requests whose tickets have not expired.
        self._unobserved: Counter[Any] = Counter()
        self._route_prefix: str | None = None
        self._route_prefix_lookup: asyncio.Task[None] | None = None
        self._route_prefix_expiry = 0.0
        self._signals_check: asyncio.Task[None] | None = None
        forward_responses()

    async def choose_replicas(self, candidate_replicas: list[Any], pending_request: Any = None) -> Any:
        try:
            replica = await self._ask(candidate_replicas, pending_request) if pending_request else None
        except WrongModelError as error:
            # Ray sends a request nowhere once its future is done, but it waits for some candidates.
            if not pending_request.future.done():
                pending_request.future.set_exception(error)
            self._remove_pending_request_from_indices(pending_request)
            return [candidate_replicas]

        if replica:
            return [[replica]] * _PROBES
        return await super().choose_replicas(candidate_replicas, pending_request)

    def on_request_routed(self, pending_request: Any, replica_id: Any, result: Any) -> None:
        self._unsent.discard(getattr(pending_request.routing_context, "kvatlas_pick", None))
        if result is None and (pick := self._take(replica_id, pending_request.metadata.internal_request_id)):
            pick.first_token()
            self._unobserved[replica_id] += 1
            asyncio.get_running_loop().call_later(_UNOBSERVED_TTL_SECONDS, self._expire_unobserved, replica_id)
            if not self._signals_check and pick.prompt_tokens >= _EVENT_TOKENS:
                self._signals_check = asyncio.create_task(self._check_signals(pick.endpoint.address))

    def on_request_completed(self, replica_id: Any, internal_request_id: str) -> None:
        if pick := self._take(replica_id, internal_request_id):
            pick.done()

    async def _ask(self, replicas: list[Any], pending: Any) -> Any:
        context, metadata = pending.routing_context, pending.metadata
        if hasattr(context, "kvatlas_withdraw"):  # Ray asks again: the chosen replica was full, or is gone.
            context.kvatlas_withdraw()
            return None
        request, replicas = _request(pending), self.select_available_replicas(replicas)
        if not request and (cause := why_no_body(pending, replicas)):
            self._advisor.warn("no body", cause)
        if not request or not replicas:
            return None
        route_prefix = await self._find_route_prefix() if replicas[0].backend_http_endpoint else ""
        if route_prefix is None:
            return None
        engines = {_engine(replica, route_prefix): replica for replica in replicas}
        if "" in engines:
            text = "a replica has no HTTP port; set RAY_SERVE_ENABLE_HA_PROXY=1 and "
            text += "RAY_SERVE_LLM_ENABLE_DIRECT_STREAMING=1, or put `kvatlas_endpoint` into its metadata"
            self._advisor.warn("unnamed", text)
            return None
        request["ttl"] = _UNOBSERVED_TTL_SECONDS if replicas[0].backend_http_endpoint else _TTL_SECONDS
        context.kvatlas_withdraw = lambda: None
        if metadata.multiplexed_model_id:
            picks = await self._place_adapter(metadata.multiplexed_model_id, request, engines)
        else:
            picks = await self._advisor.place_unchanged(self._model, request, list(engines))
        if picks is None:
            return None
        pick, replica = picks[0], engines[picks[0].endpoint.candidate]
        self._track(pick, replica, pending)
        return replica

    def _track(self, pick: Pick, replica: Any, pending: Any) -> None:
        """Keeps the pick until its request ends, or turns out never to be sent."""
        context, metadata = pending.routing_context, pending.metadata
        self._picks.setdefault((replica.replica_id, metadata.internal_request_id), []).append(pick)

        def withdraw() -> None:
            self._take(replica.replica_id, metadata.internal_request_id, pick)
            pick.cancel()

        def assigned(future: asyncio.Future[Any]) -> None:
            if future.cancelled():
                withdraw()
            elif self._use_replica_queue_len_cache:
                # Ray does not report a selection that its caller drops. Without that cache it reports none at all.
                future.get_loop().call_later(UNSENT_SECONDS, lambda: withdraw() if pick in self._unsent else None)

        context.kvatlas_withdraw, context.kvatlas_pick = withdraw, pick
        self._unsent.add(pick)
        pending.future.add_done_callback(assigned)

    async def _place_adapter(self, adapter: str, request: PickRequest, engines: dict[str, Any]) -> Picks | None:
        """Every replica can load the adapter, so KVAtlas weighs that against the wait at those that have it.

        KVAtlas keeps an adapter at the engines that list it, unless it has seen one of them load it on demand. An
        engine is therefore left out while it is much busier than another. A burst can cause that during a pick.
        """
        holders = [name for name, replica in engines.items() if adapter in replica.multiplexed_model_ids]
        repeats_left = len(engines)
        while True:
            excess = self._excess_requests(engines)
            has_idle_holder = any(excess[name] == 0 for name in holders)
            wanted = holders if has_idle_holder else list(engines)
            candidates = [name for name in wanted if excess[name] < _ADAPTER_SPILL_REQUESTS]

            picks = await self._advisor.place_unchanged(adapter, request, candidates)
            if picks is None or not repeats_left:
                return picks
            if self._excess_requests(engines)[picks[0].endpoint.candidate] < _ADAPTER_SPILL_REQUESTS:
                return picks
            picks.cancel()
            repeats_left -= 1

    def _excess_requests(self, engines: dict[str, Any]) -> dict[str, int]:
        """How many more of this router's requests each engine has than the least busy one."""
        load = self._unobserved.copy()
        for (replica_id, _), picks in self._picks.items():
            load[replica_id] += len(picks)

        least = min(load[replica.replica_id] for replica in engines.values())
        return {name: load[replica.replica_id] - least for name, replica in engines.items()}

    def _expire_unobserved(self, replica_id: Any) -> None:
        self._unobserved -= Counter([replica_id])

    async def _find_route_prefix(self) -> str | None:
        """A replica answers 404 outside its application's prefix. Requests wait only until it is known once."""
        if not self._route_prefix_lookup or time.monotonic() > self._route_prefix_expiry:
            self._route_prefix_expiry = time.monotonic() + _ROUTE_PREFIX_TTL_SECONDS
            self._route_prefix_lookup = asyncio.create_task(self._look_up_route_prefix())
        if self._route_prefix is None:
            await asyncio.wait([self._route_prefix_lookup], timeout=_CONTROLLER_TIMEOUT_SECONDS)
        return self._route_prefix

    async def _look_up_route_prefix(self) -> None:
        try:
            found = asyncio.to_thread(ray.get_actor, SERVE_CONTROLLER_NAME, SERVE_NAMESPACE)
            controller = await asyncio.wait_for(found, _LOOKUP_TIMEOUT_SECONDS)
            routes = await asyncio.wait_for(controller.get_all_endpoints.remote(), _LOOKUP_TIMEOUT_SECONDS)
            self._route_prefix = routes.get(self._deployment_id, {}).get("route", "").rstrip("/")
        except Exception as error:
            self._route_prefix = self._route_prefix or ""
            text = f"Ray's controller has failed with {error!r}; put `kvatlas_endpoint` into the replicas' metadata"
            self._advisor.warn("route prefix", text, lacking="the `route_prefix`")

    async def _check_signals(self, address: str) -> None:
        """By default the engines of Ray Serve LLM have neither metrics nor events."""
        await asyncio.sleep(_SIGNALS_SECONDS)
        for signals in await self._advisor.signals([address]):
            if not signals.has_metrics:
                text = f"{address} reports no load; set `log_engine_metrics: false` in its `LLMConfig`"
                self._advisor.warn("no metrics", text, lacking="the engines' metrics")
            if not signals.has_events:
                text = f"{address} has published none; set `engine_kwargs.kv_events_config` in its `LLMConfig`"
                self._advisor.warn("no events", text, lacking="the engines' events")

    def _take(self, replica_id: Any, request_id: str, pick: Pick | None = None) -> Pick | None:
        """Forgets this pick, or the oldest of the request at the replica."""
        picks = self._picks.pop((replica_id, request_id), [])
        pick = pick or next(iter(picks), None)
        self._unsent.discard(pick)
        if others := [other for other in picks if other is not pick]:
            self._picks[replica_id, request_id] = others
        return pick

    def _get_pending_request_matching_metadata(self, request_metadata: Any = None) -> Any:
        """The default router would give the replica to the oldest request, whose prompt is another."""
        waiting = (each for each in self._pending_requests_to_fulfill if not each.future.done())
        return next((each for each in waiting if each.metadata is request_metadata), None)


def _engine(replica: Any, route_prefix: str) -> str:
    """Empty if the replica has no address that KVAtlas can ask for metrics and events."""
    named = replica.replica_metadata.get("kvatlas_endpoint")
    if named or not replica.backend_http_endpoint:
        return str(named or "")
    host, port = replica.backend_http_endpoint
    address = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
    return f"http://{address}{route_prefix}" if route_prefix else address


def _request(pending: Any) -> PickRequest | None:
    """From the first argument that is a body: a mapping, a pydantic model or a namespace."""
    request: PickRequest = {"conversation": pending.metadata.session_id, "request_id": pending.metadata.request_id}
    for body in (*pending.args, *pending.kwargs.values()):
        if prompt := prompt_of(body):
            return {**request, **prompt}
    return None
