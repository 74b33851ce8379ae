"""Callers over HTTP. A request is encoded before the timing begins, except by the Python client."""

import json
import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack, closing
from http.client import HTTPConnection, HTTPException
from typing import Any

import kvatlas

from loadtest.benchmarks.interfaces.timing import Answer, Refusal
from loadtest.benchmarks.interfaces.workload import MODEL, Prompt, encode

TIMEOUT_SECONDS = 60
# uvicorn closes a connection that has been idle for 5 s.
IDLE_SECONDS_MAX = 3


class Connection:
    def __init__(self, address: str, cleanup: ExitStack) -> None:
        self._connection = cleanup.enter_context(closing(HTTPConnection(address, timeout=TIMEOUT_SECONDS)))
        self._used_at = time.perf_counter()

    def post(self, path: str, body: bytes, headers: Mapping[str, str] = {}) -> tuple[float, Any]:
        """The latency in seconds, and the answer's JSON."""
        began = time.perf_counter()
        if began - self._used_at > IDLE_SECONDS_MAX:
            self._connection.close()

        try:
            self._connection.request("POST", path, body, {"content-type": "application/json", **headers})
            response = self._connection.getresponse()
            answer = response.read()
        except (OSError, HTTPException) as error:
            self._connection.close()
            raise Refusal(repr(error)) from error
        self._used_at = time.perf_counter()

        if response.status != 200:
            raise Refusal(f"{response.status} {answer.decode(errors='replace')}")
        return self._used_at - began, json.loads(answer)


def score(address: str, cleanup: ExitStack) -> Callable[[Prompt], Answer]:
    connection = Connection(address, cleanup)

    def call(prompt: Prompt) -> Answer:
        query = encode({"model": MODEL, "tokens": prompt.token_ids}) if prompt.token_ids else chat_query(prompt)
        seconds, scores = connection.post("/v1/score", query)
        matched = max((row["matched_tokens"] for row in scores["endpoints"]), default=0)
        return Answer(seconds, scores.get("prompt_tokens"), matched)

    return call


def chat_query(prompt: Prompt) -> bytes:
    return b'{"chat":%b}' % prompt.encoded


def request_completion(address: str, cleanup: ExitStack) -> Callable[[Prompt], Answer]:
    """As an engine's client."""
    connection = Connection(address, cleanup)

    def call(prompt: Prompt) -> Answer:
        request_id = str(time.monotonic_ns())
        seconds, _ = connection.post(prompt.path, prompt.encoded, {"x-request-id": request_id})
        return Answer(seconds, request_id=request_id)

    return call


def python_client(address: str, cleanup: ExitStack) -> Callable[[Prompt], Answer]:
    """The client gets a list of token IDs, or a chat as a dictionary."""
    client = cleanup.enter_context(kvatlas.Client(f"http://{address}", timeout=TIMEOUT_SECONDS))

    def call(prompt: Prompt) -> Answer:
        given = {"tokens": prompt.token_ids} if prompt.token_ids else {"chat": prompt.body}
        cpu_before, began = time.thread_time(), time.perf_counter()
        try:
            scores = client.score(MODEL, **given)
        except kvatlas.Error as error:
            raise Refusal(str(error)) from error
        seconds, cpu_seconds = time.perf_counter() - began, time.thread_time() - cpu_before

        matched = max((row.matched_tokens for row in scores.endpoints), default=0)
        return Answer(seconds, scores.prompt_tokens, matched, cpu_seconds)

    return call


def query_dynamo(address: str, cleanup: ExitStack) -> Callable[[Prompt], Answer]:
    connection = Connection(address, cleanup)

    def call(prompt: Prompt) -> Answer:
        seconds, answer = connection.post("/query", encode({"model_name": MODEL, "token_ids": prompt.token_ids}))
        matched = max((tokens for ranks in answer["scores"].values() for tokens in ranks.values()), default=0)
        return Answer(seconds, len(prompt.token_ids or []), matched)

    return call


def render_in_vllm(address: str, cleanup: ExitStack) -> Callable[[Prompt], Answer]:
    connection = Connection(address, cleanup)

    def call(prompt: Prompt) -> Answer:
        seconds, answer = connection.post(f"{prompt.path}/render", prompt.encoded)
        return Answer(seconds, len(answer["token_ids"]))

    return call
