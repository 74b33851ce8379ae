"""The calls for asyncio."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Coroutine, Generator, Iterable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import TYPE_CHECKING, Any, Callable, TypeVar

from ._client import DEFAULT_URL, Client
from ._errors import Error, invalid
from ._picks import Pick, Picks
from ._reports import RouteReport
from ._types import Endpoint, PickRequest, Request, Route, Scores

if TYPE_CHECKING:
    from typing_extensions import Unpack

T = TypeVar("T")
P = TypeVar("P", Pick, Picks)


class AsyncClient:
    """`Client` for asyncio, with at most `connections` requests in flight; others wait.

    Requests run in threads, since Python has no asynchronous HTTP client of its own. A call's
    timeout counts from the call on, also while it waits.
    """

    def __init__(
        self,
        url: str | Iterable[str] = DEFAULT_URL,
        *,
        timeout: float = 5.0,
        token: str | None = None,
        token_file: str | os.PathLike[str] | None = None,
        ca: str | None = None,
        server_name: str | None = None,
        connections: int = 32,
    ) -> None:
        self._client = Client(url, timeout=timeout, token=token, token_file=token_file, ca=ca, server_name=server_name)
        if not isinstance(connections, int) or connections < 1:
            raise invalid("connections", f"found {connections!r}; expected 1 or more")
        self._threads = ThreadPoolExecutor(connections, "kvatlas")

    async def score(self, model: str = "", *, timeout: float | None = None, **request: Unpack[Request]) -> Scores:
        return await self._run(partial(self._client.score, model, **request), timeout)

    def report_route(self, scores: Scores, endpoint: str, *, prefill: str | None = None) -> RouteReport:
        """Does not wait, so it needs no `await`."""
        return self._client.report_route(scores, endpoint, prefill=prefill)

    def pick(self, model: str = "", *, timeout: float | None = None, **request: Unpack[PickRequest]) -> Picking[Pick]:
        """For `async with`, or `await`."""
        return Picking(self._run(partial(self._client.pick, model, **request), timeout))

    def pick_batch(
        self,
        model: str,
        requests: Iterable[PickRequest],
        *,
        samples: int = 1,
        candidates: Sequence[str] | None = None,
        timeout: float | None = None,
    ) -> Picking[Picks]:
        """For `async with`, or `await`."""
        call = partial(self._client.pick_batch, model, requests, samples=samples, candidates=candidates)
        return Picking(self._run(call, timeout))

    async def endpoints(self, model: str = "", *, cluster: str = "", timeout: float | None = None) -> list[Endpoint]:
        return await self._run(partial(self._client.endpoints, model, cluster=cluster), timeout)

    async def record_route(
        self, address: str, keys: Sequence[int | str], *, timeout: float | None = None, **route: Unpack[Route]
    ) -> None:
        await self._run(partial(self._client.record_route, address, keys, **route), timeout)

    async def flush(self) -> None:
        await asyncio.to_thread(self._client.flush)

    async def close(self) -> None:
        """Cancels calls that wait for a thread. Those in flight end first."""
        await asyncio.to_thread(self._threads.shutdown, cancel_futures=True)
        await asyncio.to_thread(self._client.close)

    async def __aenter__(self) -> AsyncClient:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def _run(self, call: Callable[..., T], timeout: float | None) -> T:
        deadline = self._client._deadline(timeout)
        try:
            future = self._threads.submit(lambda: call(timeout=deadline - time.monotonic()))
        except RuntimeError as error:
            raise Error("failed_precondition", "the client is closed; make a new one") from error
        try:
            return await asyncio.wrap_future(future)
        except asyncio.CancelledError:
            future.add_done_callback(_cancel_picks)
            raise


class Picking(Coroutine[Any, Any, P]):
    """A coroutine that is also the context manager of its result."""

    def __init__(self, call: Coroutine[Any, Any, P]) -> None:
        self._call: Coroutine[Any, Any, P] = call

    def __await__(self) -> Generator[Any, None, P]:
        return self._call.__await__()

    def send(self, value: Any) -> Any:
        return self._call.send(value)

    def throw(self, *exception: Any) -> Any:
        return self._call.throw(*exception)

    def close(self) -> None:
        self._call.close()

    async def __aenter__(self) -> P:
        self._result: P = await self._call
        return self._result

    async def __aexit__(self, exception: object, *_: object) -> None:
        self._result.__exit__(exception)


def _cancel_picks(future: Future[Any]) -> None:
    """Nobody sends the requests of a call that was cancelled while it ran."""
    if not future.cancelled() and future.exception() is None and isinstance(future.result(), (Pick, Picks)):
        future.result().cancel()
