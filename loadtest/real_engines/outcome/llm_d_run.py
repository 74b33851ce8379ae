"""One run behind llm-d: the set-up, the change that the cell makes under traffic, and probes of the index."""

import asyncio
import json
import os
import signal
import time
from collections.abc import Callable, Coroutine
from contextlib import AsyncExitStack, ExitStack
from random import Random

from aiohttp import ClientSession, TCPConnector

from loadtest.real_engines.outcome.api_server import ApiServer
from loadtest.real_engines.outcome.callers import Caller, send_to_rank
from loadtest.real_engines.outcome.clients import Chat
from loadtest.real_engines.outcome.clock import now
from loadtest.real_engines.outcome.cpu_time import CpuMeter
from loadtest.real_engines.outcome.gateways import POLL_SECONDS, SETTLE_SECONDS, Gateways, start_servers
from loadtest.real_engines.outcome.llm_d_config import Configuration, endpoints
from loadtest.real_engines.outcome.llm_d_routers import (
    EVENT_MATCHES,
    FAILED_CALLS,
    InTurn,
    Router,
    count_sharing_routers,
    renderers,
    start_redis,
)
from loadtest.real_engines.outcome.outages import OutageMeter
from loadtest.real_engines.outcome.prompts import message, text
from loadtest.real_engines.outcome.ranks import HTTP_PORT, Rank
from loadtest.real_engines.outcome.results import Result, Run, Work

# By then every chat has begun.
SECOND_ROUTER_SECONDS = 12
# A new router gets requests after this time, which lets it replay, and is the same for all rows.
ROUTER_START_SECONDS = 4
# More than two blocks of every layout.
PROBE_TOKENS = 2000
# Until a probe's KV events are in the index.
EVENT_SECONDS = 0.5
RECOVERY_PROBES_MAX = 15
DECISION_METRIC = "llm_d_epp_request_processing_duration_seconds"

SendTraffic = Callable[[Caller], Coroutine[None, None, None]]


class LlmDRun:
    def __init__(self, run: Run, ranks: list[Rank], result: Result, cpu: CpuMeter, outage: OutageMeter) -> None:
        self._run = run
        self._ranks = ranks
        self._prefill_ranks = ranks[: len(ranks) // 2] if run.cell.has("disaggregated") else []
        self._result = result
        self._cpu = cpu
        self._outage = outage

        self._processes = ExitStack()
        self._kvatlas: Gateways | None = None
        self._routers: list[Router] = []
        self._balancer = InTurn([])
        self._random = Random("probes")

    @property
    def _has_index(self) -> bool:
        return self._run.routing != "llm-d-estimates" and self._run.cell.can_follow_events

    async def serve(self, send_traffic: SendTraffic) -> None:
        async with AsyncExitStack() as stack:
            prefill_ranks = {f"{rank.host}:{HTTP_PORT}": rank for rank in self._prefill_ranks}
            servers = [ApiServer(self._run.cell, [rank], prefill_ranks) for rank in self._ranks]
            engines = [await stack.enter_async_context(server.serving()) for server in servers]
            session = await stack.enter_async_context(ClientSession(connector=TCPConnector(limit=0, force_close=True)))
            stack.enter_context(self._processes)
            asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, self._abort)

            await self._start_index(engines)
            await self._start_routers(session)
            await asyncio.sleep(SETTLE_SECONDS)
            self._result.trusts_at_start = await self._trusts()
            await self._check_index()

            await self._measure(send_traffic)

            if self._kvatlas and self._run.cell.outage:
                self._result.outage.scorer_states = await asyncio.to_thread(self._kvatlas.scorer_states)
                await self._kvatlas.end_outage()
                self._result.routers.recovery_seconds = await self._wait_for_matches()
            elif self._has_index:
                await self._check_index()
            self._result.trusts_at_end = await self._trusts()
            if self._kvatlas:
                await asyncio.to_thread(self._kvatlas.save_views)

    async def _start_index(self, engines: list[str]) -> None:
        """Starts what the row needs beside llm-d's routers."""
        run = self._run
        if run.kvatlas:
            self._kvatlas = Gateways(run, engines)
            self._processes.callback(self._kvatlas.stop)
            self._cpu.watch("kvatlas", *self._kvatlas.servers)
            await self._kvatlas.start(len(self._ranks) if run.has_events else 0)

        for renderer in renderers(run):
            self._processes.callback(renderer.stop)
            self._cpu.watch("renderer", renderer)
            await start_servers([renderer])

        if run.routing == "llm-d-redis" or run.cell.shares_load:
            redis = start_redis(run)
            self._processes.callback(redis.stop)
            self._cpu.watch("redis", redis)
            await redis.wait_until_listening()

    async def _start_routers(self, session: ClientSession) -> None:
        run, cell = self._run, self._run.cell
        endpoints_file, file = run.folder / "llm-d-endpoints.json", run.folder / "llm-d.json"
        endpoints_file.write_text(json.dumps(endpoints(self._ranks, self._prefill_ranks), indent=2))
        scorers = self._kvatlas.scorer_addresses if self._kvatlas else []
        configuration = Configuration(run, endpoints_file, self._ranks[0].core.attention_block_tokens, scorers)
        file.write_text(json.dumps(configuration.document(), indent=2))

        for number in (1, 2) if cell.has("two-routers") or cell.starts_router else (1,):
            router = Router(run, number, file, session)
            self._routers.append(router)
            self._processes.callback(router.stop)
            self._cpu.watch("llm-d", router.picker)
            self._cpu.watch("envoy", router.envoy)

        self._balancer.routers = self._routers[:1] if cell.starts_router else self._routers
        for router in self._balancer.routers:
            await router.start()

    async def _measure(self, send_traffic: SendTraffic) -> None:
        for rank in self._ranks:
            rank.work = Work()
        patterns = [FAILED_CALLS, EVENT_MATCHES, f"{DECISION_METRIC}_sum", f"{DECISION_METRIC}_count"]
        before = await self._metrics(patterns)

        async with asyncio.TaskGroup() as group:
            group.create_task(send_traffic(self._balancer))
            group.create_task(self._change())

        after = await self._metrics(patterns)
        failed_calls, event_matches, seconds, decisions = (new - old for old, new in zip(before, after, strict=True))
        seen = self._result.routers
        seen.requests = [router.requests for router in self._routers]
        seen.failed_calls = int(failed_calls)
        seen.event_matches = int(event_matches)
        seen.decision_seconds = seconds / decisions
        if self._run.cell.shares_load:
            seen.sharing_routers = await asyncio.to_thread(count_sharing_routers)

        # The result keeps the counts of the traffic, without later probes.
        for rank in self._ranks:
            rank.work = Work()

    async def _change(self) -> None:
        if self._run.cell.starts_router:
            await asyncio.sleep(SECOND_ROUTER_SECONDS)
            await self._start_second_router()
        elif self._kvatlas and self._run.has_outage:
            await self._outage.begin_later(self._kvatlas)

    async def _start_second_router(self) -> None:
        first, second = self._routers
        due = now() + ROUTER_START_SECONDS
        if self._run.cell.has("expired-replay"):
            for rank in self._ranks:
                rank.expire_replay()

        await second.start()
        self._result.routers.start_delay_seconds = max(0, now() - due)
        await asyncio.sleep(due - now())
        if self._run.cell.has("late-router"):
            self._balancer.routers = [first, second]
            return

        # A rolling update. With `file-discovery`, llm-d would not drain at SIGTERM.
        self._balancer.routers = [second]
        while first.open_requests:
            await asyncio.sleep(POLL_SECONDS)
        await first.read_metrics()
        self._cpu.sample()
        first.picker.signal(signal.SIGKILL)

    async def _check_index(self) -> None:
        """Rows without an index get the probes too, so that all begin with the same caches."""
        for router in self._balancer.routers:
            missed = await self._count_misses(router, await self._compute_probes())
            if self._has_index:
                self._result.routers.missed_probes += missed

    async def _wait_for_matches(self) -> float | None:
        """Returns real seconds, because no setting slows a client's reconnection down."""
        began_at = time.monotonic()
        for _ in range(RECOVERY_PROBES_MAX):
            probes = await self._compute_probes()
            seconds = time.monotonic() - began_at
            if not await self._count_misses(self._routers[0], probes):
                return seconds
        return None

    async def _compute_probes(self) -> dict[Rank, Chat]:
        """Each engine gets a new prompt behind the router's back, so only its KV events tell the index."""
        holders = list(self._prefill_ranks or self._ranks)
        # llm-d breaks ties in turn, which must not pass for hits.
        self._random.shuffle(holders)

        probes = {}
        for rank in holders:
            prompt = message("user", text(self._random, PROBE_TOKENS, PROBE_TOKENS))
            probes[rank] = Chat(0, [prompt], text(self._random, 1, 1))
        await asyncio.gather(*(send_to_rank(rank, chat) for rank, chat in probes.items()))
        await asyncio.sleep(EVENT_SECONDS)
        return probes

    async def _count_misses(self, router: Router, probes: dict[Rank, Chat]) -> int:
        misses = 0
        for holder, chat in probes.items():
            requests_before = holder.work.requests
            await router.send(chat)
            misses += holder.work.requests == requests_before
        return misses

    async def _metrics(self, patterns: list[str]) -> list[float]:
        for router in self._routers:
            await router.read_metrics()
        return [sum(router.metric(pattern) for router in self._routers) for pattern in patterns]

    async def _trusts(self) -> list[str]:
        return await asyncio.to_thread(self._kvatlas.trusts) if self._kvatlas else []

    def _abort(self) -> None:
        self._processes.close()
        os._exit(1)
