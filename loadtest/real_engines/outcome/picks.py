"""The Pick API through the Python client, with the reports that the guide to custom schedulers shows."""

import kvatlas
from aiohttp import ClientSession

from loadtest.harness.processes import Failure
from loadtest.real_engines.outcome.callers import CALLS_AT_ONCE, Pool, body_of, send_over_http
from loadtest.real_engines.outcome.clients import Chat
from loadtest.real_engines.outcome.results import Result
from loadtest.real_engines.releases.play_layout import MODEL

# As `epp.serve.decision_timeout` in all runs.
TIMEOUT_SECONDS = 20


class ThroughPick:
    def __init__(self, url: str, session: ClientSession, pool: Pool, result: Result) -> None:
        self._client = kvatlas.AsyncClient(url, timeout=TIMEOUT_SECONDS, connections=CALLS_AT_ONCE)
        self._session = session
        self._pool = pool
        self._result = result

    async def send(self, chat: Chat) -> float:
        try:
            pick = await self._client.pick(MODEL, chat=body_of(chat), candidates=self._pool.engines)
        except kvatlas.Error as error:
            raise Failure(f"Pick failed: {error}") from error

        with pick:
            response = await send_over_http(self._session, pick.endpoint.address, chat, pick.headers)
            pick.done(response.usage)

        self._result.predictions.count(pick.endpoint.reusable_tokens, response.cached_tokens)
        return response.first_token_at
