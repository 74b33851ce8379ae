"""An HTTP relay on both sides of the routers: clients -> entry -> routers -> taps -> engines.

The entry divides the requests among the routers. Each engine has a tap, which logs the requests that reach it, so every
router's choices are seen in the same way. A tap also answers `/kv_event_sources` as a vLLM without KV events does. A
router therefore has events only if its command names the sockets, and the engines need no restart between the rows.

Usage: relay.py PLAN, where PLAN is a `Plan` in JSON.
"""

import asyncio
import hashlib
import json
import random
import sys
import time
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any, TextIO

from aiohttp import ClientError, ClientSession, ClientTimeout, TCPConnector, web

INFERENCE_PATHS = ("/v1/chat/completions", "/v1/completions")
# These describe one connection, and are not passed on.
CONNECTION_HEADERS = ("connection", "content-length", "host", "keep-alive", "transfer-encoding")
# In place of a router's address: the relay gives each new conversation the next engine, and keeps it there.
FIXED_ENGINES = "fixed"


@dataclass(frozen=True)
class Plan:
    entry: str
    # By a router's address: its share of the requests. The first router gets all that is not inference.
    shares: dict[str, float]
    seed: int
    taps: list[str]
    engines: list[str]
    log: str


class Relay:
    def __init__(self, plan: Plan, session: ClientSession, log: TextIO) -> None:
        self._plan = plan
        self._session = session
        self._log = log
        self._conversations: dict[str, int] = {}

    async def enter(self, request: web.Request) -> web.StreamResponse:
        routers, shares = list(self._plan.shares), list(self._plan.shares.values())
        if request.path not in INFERENCE_PATHS:
            return await self._forward(request, self._address(routers[0], ""), {})

        # The draw does not depend on timing, so the same turns take the same way in every row of a seed.
        conversation, turn = identify(await request.json())
        request_id = f"{conversation}-{turn}"
        [router] = random.Random(f"{self._plan.seed} {request_id}").choices(routers, shares)

        self._write(conversation=conversation, turn=turn, router=routers.index(router))
        return await self._forward(request, self._address(router, conversation), {"x-request-id": request_id})

    async def tap(self, engine: int, request: web.Request) -> web.StreamResponse:
        if request.path == "/kv_event_sources":
            return web.json_response({})

        if request.path in INFERENCE_PATHS and request.method == "POST":
            conversation, turn = identify(await request.json())
            self._write(conversation=conversation, turn=turn, engine=engine)
        return await self._forward(request, self._plan.engines[engine], {})

    def _address(self, router: str, conversation: str) -> str:
        if router != FIXED_ENGINES:
            return router
        number = self._conversations.setdefault(conversation, len(self._conversations))
        return self._plan.taps[number % len(self._plan.taps)]

    def _write(self, **fields: object) -> None:
        print(json.dumps({"time": time.time(), **fields}), file=self._log, flush=True)

    async def _forward(self, request: web.Request, address: str, added: Mapping[str, str]) -> web.StreamResponse:
        url, headers = f"http://{address}{request.path_qs}", {**passed_on(request.headers), **added}
        body = await request.read() or None
        try:
            upstream = await self._session.request(request.method, url, headers=headers, data=body)
        except ClientError as error:
            return web.Response(status=502, text=f"{url}: {error}")

        async with upstream:
            response = web.StreamResponse(status=upstream.status, headers=passed_on(upstream.headers))
            response.content_length = upstream.content_length
            await response.prepare(request)
            async for chunk in upstream.content.iter_any():
                await response.write(chunk)
            return response


def identify(body: Any) -> tuple[str, int]:
    """A request's conversation, and its turn from 1. A prompt without messages is a conversation of its own."""
    messages = body.get("messages") or [{"content": body.get("prompt")}]
    messages = [message for message in messages if message.get("role") != "system"]
    beginning = json.dumps(messages[0]["content"]).encode()
    return hashlib.sha256(beginning).hexdigest()[:12], len(messages) // 2 + 1


def passed_on(headers: Mapping[str, str]) -> dict[str, str]:
    return {name.lower(): value for name, value in headers.items() if name.lower() not in CONNECTION_HEADERS}


async def listen(address: str, handler: Callable[[web.Request], Awaitable[web.StreamResponse]]) -> None:
    application = web.Application(client_max_size=64 << 20)
    application.router.add_route("*", "/{path:.*}", handler)
    runner = web.AppRunner(application, access_log=None, handler_cancellation=True)
    await runner.setup()

    host, port = address.split(":")
    await web.TCPSite(runner, host, int(port)).start()


async def serve(plan: Plan) -> None:
    # vLLM closes a connection after five idle seconds, and a request on a closing connection would fail.
    connector = TCPConnector(limit=0, keepalive_timeout=2)
    async with ClientSession(connector=connector, timeout=ClientTimeout(), auto_decompress=False) as session:
        with open(plan.log, "w") as log:
            relay = Relay(plan, session, log)
            await listen(plan.entry, relay.enter)
            for engine, tap in enumerate(plan.taps):
                await listen(tap, partial(relay.tap, engine))
            await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(serve(Plan(**json.loads(sys.argv[1]))))
