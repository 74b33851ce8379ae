"""The ways in which a request reaches an engine."""

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import count
from random import Random
from typing import Protocol

from aiohttp import ClientError, ClientSession

from loadtest.harness.processes import Failure
from loadtest.real_engines.outcome.api_server import END_OF_STREAM, REPLY_HEADER
from loadtest.real_engines.outcome.clients import Chat
from loadtest.real_engines.outcome.clock import now
from loadtest.real_engines.outcome.prompts import encode, render
from loadtest.real_engines.outcome.ranks import LeastLoaded, Rank
from loadtest.real_engines.releases.play_layout import MODEL
from loadtest.real_engines.releases.recordings import Json

SECOND_SCHEDULER_SHARE = 0.5
# Threads for blocking calls to KVAtlas. No traffic has so many requests that one waits for a thread.
CALLS_AT_ONCE = 256


class Caller(Protocol):
    async def send(self, chat: Chat) -> float:
        """Waits for the whole response, and returns the time of its first token. Raises `Failure` without one."""


@dataclass
class Pool:
    """The engines that callers may choose, each as `ip:port`. The list is replaced when engines join."""

    engines: list[str]
    ranks_per_engine: int

    @property
    def rank_names(self) -> list[str]:
        if self.ranks_per_engine == 1:
            return list(self.engines)
        return [f"{engine}#{rank}" for engine in self.engines for rank in range(self.ranks_per_engine)]


@dataclass(frozen=True)
class Response:
    first_token_at: float
    stream: bytes

    @property
    def usage(self) -> Json:
        last_chunk = self.stream.removesuffix(END_OF_STREAM).rpartition(b"data: ")[2]
        usage: Json = json.loads(last_chunk)["usage"]
        return usage

    @property
    def cached_tokens(self) -> int:
        return int(self.usage["prompt_tokens_details"]["cached_tokens"])


class ThroughProxies:
    """A load balancer without session affinity. `addresses` changes while gateways restart."""

    def __init__(self, session: ClientSession, addresses: list[str]) -> None:
        self._session = session
        self._addresses = addresses
        self._numbers = count()

    async def send(self, chat: Chat) -> float:
        address = self._addresses[next(self._numbers) % len(self._addresses)]
        response = await send_over_http(self._session, address, chat, {})
        return response.first_token_at


class Copies:
    """Requests alternate between the copies of a caller. With `keeps_prefixes`, each prefix has one copy."""

    def __init__(self, copies: Sequence[Caller], keeps_prefixes: bool) -> None:
        self._copies = copies
        self._keeps_prefixes = keeps_prefixes
        self.requests = [0] * len(copies)

    async def send(self, chat: Chat) -> float:
        index = (chat.prefix if self._keeps_prefixes else sum(self.requests)) % len(self._copies)
        self.requests[index] += 1
        return await self._copies[index].send(chat)


@dataclass(frozen=True)
class ByLoad:
    balancer: LeastLoaded

    async def send(self, chat: Chat) -> float:
        return await send_to_rank(self.balancer.choose(), chat)


@dataclass(frozen=True)
class Pinned:
    ranks: list[Rank]

    async def send(self, chat: Chat) -> float:
        return await send_to_rank(self.ranks[chat.prefix % len(self.ranks)], chat)


@dataclass
class TwoSchedulers:
    first: Caller
    second: Caller
    second_requests: int = 0

    async def send(self, chat: Chat) -> float:
        # The draw depends on the request alone, so all runs of a seed divide the requests alike.
        if Random(chat.reply).random() >= SECOND_SCHEDULER_SHARE:
            return await self.first.send(chat)
        self.second_requests += 1
        return await self.second.send(chat)


async def send_to_rank(rank: Rank, chat: Chat) -> float:
    generation = rank.generate(render(chat.messages), encode(chat.reply))
    await generation.has_begun.wait()
    first_token_at = now()
    await generation.has_ended.wait()
    return first_token_at


def body_of(chat: Chat) -> Json:
    return {"model": MODEL, "messages": list(chat.messages), "stream": True, "stream_options": {"include_usage": True}}


async def send_over_http(session: ClientSession, address: str, chat: Chat, headers: Mapping[str, str]) -> Response:
    url = f"http://{address}/v1/chat/completions"
    headers = {**headers, REPLY_HEADER: json.dumps(chat.reply)}
    try:
        async with session.post(url, json=body_of(chat), headers=headers) as response:
            stream = await response.content.readany()
            first_token_at = now()
            stream += await response.content.read()
    except (ClientError, TimeoutError) as error:
        raise Failure(f"{address} did not answer: {error!r}") from error

    if response.status != 200 or not stream.endswith(END_OF_STREAM):
        raise Failure(f"{address} answered {response.status}: {stream[-300:].decode(errors='replace')}")
    return Response(first_token_at, stream)
