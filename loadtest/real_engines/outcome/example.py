"""The example scheduler chooses an engine by `Score`, and the suite sends the request there."""

import asyncio
import logging
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from types import ModuleType
from typing import Any

import kvatlas
from aiohttp import ClientSession

from loadtest.real_engines.outcome.api_server import RANK_HEADER
from loadtest.real_engines.outcome.callers import CALLS_AT_ONCE, Pool, body_of, send_over_http
from loadtest.real_engines.outcome.clients import Chat
from loadtest.real_engines.outcome.results import Result, Run
from loadtest.real_engines.outcome.sources import file_bytes


class ThroughExample:
    def __init__(self, scheduler: Any, session: ClientSession, pool: Pool, result: Result) -> None:
        self._scheduler = scheduler
        self._session = session
        self._pool = pool
        self._names = pool.rank_names
        self._result = result
        self._threads = ThreadPoolExecutor(CALLS_AT_ONCE)

    async def send(self, chat: Chat) -> float:
        if self._names != self._pool.rank_names:
            self._names = self._pool.rank_names
            self._scheduler.engines = self._pool.rank_names

        loop = asyncio.get_running_loop()
        choice, scores = await loop.run_in_executor(self._threads, self._pick, chat)
        address, _, rank = choice.engine.partition("#")
        usage = None
        try:
            response = await send_over_http(self._session, address, chat, {RANK_HEADER: rank} if rank else {})
            usage = response.usage
        finally:
            await loop.run_in_executor(self._threads, self._scheduler.finish, choice, usage)

        if scores:
            predicted = {(one.address, one.rank): one.reusable_tokens for one in scores.endpoints}
            self._result.predictions.count(predicted.get((address, int(rank or 0)), 0), response.cached_tokens)
        return response.first_token_at

    def _pick(self, chat: Chat) -> tuple[Any, kvatlas.Scores | None]:
        ObservedClient.last_call.scores = None
        choice = self._scheduler.pick(chat=body_of(chat))
        return choice, ObservedClient.last_call.scores


class ObservedClient(kvatlas.Client):  # type: ignore[misc]
    """Keeps each thread's last answer, which the example does not return."""

    last_call = threading.local()

    def score(self, *arguments: Any, **request: Any) -> kvatlas.Scores:
        scores = super().score(*arguments, **request)
        self.last_call.scores = scores
        return scores


class WarningCollector(logging.Handler):
    def __init__(self, warnings: list[str]) -> None:
        super().__init__(logging.WARNING)
        self._warnings = warnings

    def emit(self, record: logging.LogRecord) -> None:
        self._warnings.append(record.getMessage())


def start_examples(run: Run, url: str, session: ClientSession, pool: Pool, result: Result) -> list[ThroughExample]:
    """Changes the package `kvatlas` and the root logger, so call it in a fork."""
    kvatlas.Client = ObservedClient
    logging.getLogger().addHandler(WarningCollector(result.warnings))

    example = load_example(run)
    schedulers = [example.Scheduler(url, pool.rank_names) for _ in range(run.copies)]
    return [ThroughExample(scheduler, session, pool, result) for scheduler in schedulers]


def load_example(run: Run) -> ModuleType:
    """Runs the bytes that name the run's folder, so that the file can be edited while the suite runs."""
    file = run.schedulers.example
    example = sys.modules["scheduler"] = ModuleType("scheduler")
    example.__file__ = str(file)
    exec(compile(file_bytes(file), file, "exec"), vars(example))

    times = {name: seconds for name, seconds in vars(example).items() if name.endswith("_SECONDS")}
    vars(example).update({name: seconds * run.slowdown for name, seconds in times.items()})
    return example
