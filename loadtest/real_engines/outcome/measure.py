"""One run: unused cores, one way of routing, and all of the traffic."""

import asyncio
import gc
import os
import shutil
import signal
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from random import Random
from statistics import fmean

from aiohttp import ClientSession, TCPConnector

from loadtest.harness.namespace import enter_own_network
from loadtest.harness.processes import Failure
from loadtest.real_engines.outcome.api_server import ApiServer
from loadtest.real_engines.outcome.callers import (
    ByLoad,
    Caller,
    Copies,
    Pinned,
    Pool,
    ThroughProxies,
    TwoSchedulers,
    send_to_rank,
)
from loadtest.real_engines.outcome.cells import FIRST_RANKS
from loadtest.real_engines.outcome.clients import SYSTEM_PROMPTS, Chat, send_traffic, system_prompts
from loadtest.real_engines.outcome.clock import EventLoop, LagMeter, SlowedClock, VirtualClock, now
from loadtest.real_engines.outcome.cores import Core
from loadtest.real_engines.outcome.cpu_time import CpuMeter
from loadtest.real_engines.outcome.example import start_examples
from loadtest.real_engines.outcome.gateways import SETTLE_SECONDS, Gateways
from loadtest.real_engines.outcome.llm_d_run import LlmDRun
from loadtest.real_engines.outcome.outages import OutageMeter
from loadtest.real_engines.outcome.picks import ThroughPick
from loadtest.real_engines.outcome.prompts import message, text
from loadtest.real_engines.outcome.proxies import Proxy, start_envoy, start_go_example, start_scheduler
from loadtest.real_engines.outcome.ranks import LeastLoaded, Rank
from loadtest.real_engines.outcome.results import Join, Result, Run, Work

# By then every chat has begun.
FIRST_RESTART_SECONDS = 12
# With `joining`. By then `rising` has half of its highest rate.
JOIN_SECONDS = 15


def measure(run: Run, cores: list[Core]) -> Result:
    """Uses the cores up, so call it in a fork."""
    shutil.rmtree(run.folder, ignore_errors=True)
    run.folder.mkdir(parents=True)
    # A collection would stall all engines.
    gc.disable()
    # An exception from a signal handler can leave a task that the event loop awaits forever.
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    if run.has_llm_d:
        # Its router listens on all interfaces, and needs the same ports at every engine.
        enter_own_network()

    clock = SlowedClock(run.slowdown) if run.is_real_time else VirtualClock()
    with asyncio.Runner(loop_factory=lambda: EventLoop(clock)) as runner:
        return runner.run(Measurement(run, cores).take())


class Measurement:
    def __init__(self, run: Run, cores: list[Core]) -> None:
        self._run = run
        self._result = Result(cache_blocks=sum(core.cache_config.num_gpu_blocks for core in cores))
        self._sent_at: list[float] = []
        self._proxies: list[Proxy] = []
        self._cpu = CpuMeter()

        size = 2 if run.cell.has("ranks") else 1
        self._ranks = []
        for index, core in enumerate(cores):
            host = f"127.0.1.{index + 1}" if run.has_llm_d else None
            self._ranks.append(Rank(core, index % size, run.has_events, run.slowdown, host))
        self._engines = [self._ranks[first : first + size] for first in range(0, len(cores), size)]
        self._ranks_per_engine = size
        self._outage = OutageMeter(self._ranks, self._result.outage, self._cpu)

        first_count = FIRST_RANKS if run.cell.has("joining") else len(cores)
        self._first_ranks = self._ranks[:first_count]
        self._joining_ranks = self._ranks[first_count:]

    async def take(self) -> Result:
        async with asyncio.TaskGroup() as group:
            stepping = [group.create_task(rank.run()) for rank in self._ranks]
            await asyncio.gather(*(self._prepare(rank, Random(f"rank {at}")) for at, rank in enumerate(self._ranks)))

            match self._run.routing:
                case "load":
                    await self._send_by_load()
                case "pinned":
                    await self._send_traffic(Pinned(self._ranks))
                case _ if self._run.has_llm_d:
                    llm_d = LlmDRun(self._run, self._ranks, self._result, self._cpu, self._outage)
                    await llm_d.serve(self._send_traffic)
                case _:
                    await self._send_through_kvatlas()

            for task in stepping:
                task.cancel()
        return self._result

    async def _prepare(self, rank: Rank, random: Random) -> None:
        """A cold rank serves one unrelated prompt, whose events show that KVAtlas has subscribed."""
        is_warm = self._run.cell.has("warm")
        held_prompts = SYSTEM_PROMPTS if is_warm else []
        if self._joining_ranks and rank in self._first_ranks:
            held_prompts = system_prompts(self._run.cell.traffic)

        # A hybrid model can reuse a system prompt only after its second use.
        beginnings = [[system] for system in held_prompts * 2] or [[]]
        for beginning in beginnings:
            await send_to_rank(rank, Chat(0, [*beginning, message("user", text(random, 700, 900))], text(random, 1, 1)))

        if is_warm:
            rank.expire_replay()
        rank.work = Work()

    async def _send_by_load(self) -> None:
        balancer = LeastLoaded(self._first_ranks)

        async def add_ranks() -> None:
            balancer.add(self._joining_ranks)

        await asyncio.gather(self._send_traffic(ByLoad(balancer)), self._join(add_ranks))

    async def _send_through_kvatlas(self) -> None:
        run, result = self._run, self._result
        async with AsyncExitStack() as stack:
            servers = [ApiServer(run.cell, ranks) for ranks in self._engines]
            engines = [await stack.enter_async_context(server.serving()) for server in servers]
            session = await stack.enter_async_context(ClientSession(connector=TCPConnector(limit=0, force_close=True)))
            pool = Pool(engines[: len(self._first_ranks) // self._ranks_per_engine], self._ranks_per_engine)
            gateways = Gateways(run, pool.engines)
            stack.callback(self._stop, gateways)
            asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, self._abort, gateways)

            await gateways.start(len(self._first_ranks) if run.has_events else 0)
            # A route passes the store, so it is too late for the rest of its burst.
            copies = Copies(await self._start_callers(gateways, session, pool), run.cell.traffic == "bursts")
            self._cpu.watch("kvatlas", *gateways.servers)
            await asyncio.sleep(SETTLE_SECONDS)
            result.trusts_at_start = await asyncio.to_thread(gateways.trusts)

            async def add_engines() -> None:
                # A caller that had the engines before the gateway does would have an advantage.
                await gateways.add_engines(engines[len(pool.engines) :])
                pool.engines = engines

            async with asyncio.TaskGroup() as group:
                group.create_task(self._send_traffic(copies))
                group.create_task(self._join(add_engines))
                if run.cell.has("restarts"):
                    await asyncio.sleep(FIRST_RESTART_SECONDS)
                    await gateways.restart_in_turn()
                if run.has_outage:
                    await self._outage.begin_later(gateways)

            result.requests_by_copy = copies.requests
            if run.routing == "go-example":
                result.warnings = [line for proxy in self._proxies for line in proxy.log.read_text().splitlines()]
            if run.has_outage:
                result.outage.scorer_states = await asyncio.to_thread(gateways.scorer_states)
                return

            result.requests_after_restarts = [sum(at > end for at in self._sent_at) for end in gateways.restarted_at]
            result.trusts_at_end = await asyncio.to_thread(gateways.trusts)

            # The other callers count the predictions that they get.
            if run.routing in ("events", "envoy") and run.has_events:
                # The last decisions get their results after their responses have ended.
                await asyncio.sleep(SETTLE_SECONDS)
                await asyncio.to_thread(gateways.count_predictions, result.predictions)
            await asyncio.to_thread(gateways.save_views)

    async def _start_callers(self, gateways: Gateways, session: ClientSession, pool: Pool) -> Sequence[Caller]:
        """Returns the copies of the run's caller."""
        run = self._run
        numbers = range(1, run.copies + 1)
        match run.routing:
            case "example":
                return start_examples(run, gateways.url, session, pool, self._result)
            case "pick":
                return [ThroughPick(gateways.url, session, pool, self._result) for _ in numbers]
            case "envoy":
                for number in numbers:
                    self._proxies.append(start_envoy(run, number, gateways.ports.take(), gateways.ext_proc))
                self._cpu.watch("envoy", *self._proxies)
            case "go-example":
                self._proxies.extend(start_go_example(run, number, gateways, pool) for number in numbers)
            case "scheduler":
                self._proxies.extend(start_scheduler(run, number, gateways, pool) for number in numbers)
            case _:
                return [ThroughProxies(session, gateways.addresses)]

        for proxy in self._proxies:
            await proxy.wait_until_listening()
        return [ThroughProxies(session, [proxy.address]) for proxy in self._proxies]

    async def _join(self, add_engines: Callable[[], Awaitable[None]]) -> None:
        if not self._joining_ranks:
            return
        await asyncio.sleep(JOIN_SECONDS)

        began_at = now()
        requests_before = len(self._sent_at)
        premature_requests = sum(rank.work.requests for rank in self._joining_ranks)
        await add_engines()
        self._result.join = Join(requests_before, premature_requests, now() - began_at)

    async def _send_traffic(self, caller: Caller) -> None:
        result = self._result
        both = TwoSchedulers(caller, Pinned(self._ranks))
        if self._run.cell.has("second-scheduler"):
            caller = both
        ttfts: list[float] = []
        response_times: list[float] = []

        async def send(chat: Chat) -> None:
            sent_at = now()
            self._sent_at.append(sent_at)
            is_during_outage = self._outage.has_begun
            try:
                ttfts.append(await caller.send(chat) - sent_at)
                response_times.append(now() - sent_at)
            except Failure as failure:
                result.failed_requests.append(str(failure))
            self._outage.count(chat, is_during_outage)

        lag = LagMeter()
        metering = asyncio.create_task(lag.run())
        self._cpu.reset()
        await send_traffic(self._run.cell.traffic, self._run.seed, send)
        result.cpu_seconds = self._cpu.seconds()
        metering.cancel()
        if not ttfts:
            raise Failure(f"all requests failed. {result.failed_requests[0]}")

        result.ranks = [rank.work for rank in self._ranks]
        result.requests = len(self._sent_at)
        result.second_scheduler_requests = both.second_requests
        result.ttft_seconds = fmean(ttfts)
        result.response_seconds = fmean(response_times)
        result.mean_lag_seconds = lag.mean_seconds
        result.longest_lag_seconds = lag.longest_seconds

    def _stop(self, gateways: Gateways) -> None:
        for proxy in self._proxies:
            proxy.stop()
        gateways.stop()

    def _abort(self, gateways: Gateways) -> None:
        self._stop(gateways)
        os._exit(1)
