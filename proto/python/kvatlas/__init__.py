"""Which LLM engine already holds how much of a prompt?

    import kvatlas
    scorer = kvatlas.Client("http://127.0.0.1:8090")
    best = scorer.score("Qwen/Qwen3-32B", text="Hi, how are you?").endpoints[:1]

The client uses the scorer's HTTP interface, so it needs nothing but Python. gRPC would install
`grpcio` and `protobuf`, whose version must fit the generated code and everything else in the
environment; vLLM and SGLang bring their own. `docs/api.md` describes requests, answers and gRPC.
"""

from __future__ import annotations

import asyncio
import http.client
import json
import os
import socket
import ssl
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from pkgutil import extend_path
from typing import TYPE_CHECKING, Any, Callable, Mapping, Sequence, TypedDict
from urllib.parse import urlsplit

if TYPE_CHECKING:
    from typing_extensions import Unpack

__all__ = ["AsyncClient", "Client", "EndpointScore", "Error", "Request", "Scores"]

# Code generated from `proto/kvatlas/v1` is imported as `kvatlas.v1` from wherever it lies.
__path__ = extend_path(__path__, __name__)

# A scorer lists at most 16,384 endpoints, which are some 6 MB.
_ANSWER_BYTES = 64 << 20
# A scorer hangs up on a larger request, often before its refusal can be read.
_REQUEST_BYTES = 8 << 20
_EXPECTED = "expected a scorer's HTTP port, 8090 by default, not its gRPC port"


class Request(TypedDict, total=False):
    """What `score` takes beside the model. Exactly one of the first seven is the prompt."""

    text: str
    chat: Mapping[str, Any]  # The body of a request to /v1/chat/completions, parsed.
    completion: Mapping[str, Any]  # To /v1/completions.
    responses: Mapping[str, Any]  # To /v1/responses.
    messages: Mapping[str, Any]  # To Anthropic's /v1/messages.
    tokens: Sequence[int]  # Arrays of numpy, torch and the standard library too.
    keys: Mapping[str, Any]  # `values`, `form`, `block_size`, `prompt_tokens`.
    lora: str | None
    cache_salt: str | None
    items: Sequence[Mapping[str, Any]]  # `identifier`, `offset`, `length`; with `tokens` only.
    candidates: Sequence[str]  # `[cluster/]ip[:port][#rank]`. Without it: all endpoints.
    weights: Mapping[str, float]  # 0 to 1 for `gpu`, `cpu`, `disk`, `remote`.
    limit: int
    include_unmatched: bool
    include_token_ids: bool
    include_route_keys: bool
    estimation: Mapping[str, int]  # `block_bytes`, `max_blocks`.
    held_prefix_only: bool


@dataclass(frozen=True)
class EndpointScore:
    cluster: str
    address: str  # `ip` or `ip:port`, as the engine's events name it.
    rank: int
    matched_blocks: int
    matched_tokens: int
    reusable_tokens: int  # What the engine will not compute again.
    by_medium: dict[str, int]
    score: float  # Reusable tokens, weighted by medium, over the prompt's: 0 to 1.
    trust: str  # "exact", "partial", "suspect" or "estimated".
    incarnation: int
    block_size: int
    profile: str
    last_event_us: int
    speculative_tokens: int


@dataclass(frozen=True)
class Scores:
    model: str
    endpoints: list[EndpointScore]  # Best first. Empty if nobody holds anything.
    revision: int
    age_ms: int
    state: str  # "live", or "stale": the scorer is cut off from its store.
    lora: str | None = None
    prompt_tokens: int | None = None  # None if only keys were given.
    prompt_tokens_estimated: bool = False
    prompt_extent: str = "whole"
    prompt_blocks: int | None = None
    warnings: list[str] = field(default_factory=list)
    unknown_candidates: list[str] = field(default_factory=list)
    token_ids: list[int] = field(default_factory=list)
    route_keys: list[dict[str, Any]] = field(default_factory=list)
    stores: list[dict[str, Any]] = field(default_factory=list)


class Error(Exception):
    """The scorer refused the request, or did not answer. `code` is one of `docs/api.md`."""

    def __init__(self, code: str, message: str, field: str | None = None) -> None:
        super().__init__(f"{message} (field {field})" if field else message)
        self.code = code
        self.field = field
        self._message = message

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self.code, self._message, self.field)

    @property
    def retryable(self) -> bool:
        """Another try may succeed, best at another scorer."""
        return self.code in ("deadline_exceeded", "resource_exhausted", "unavailable")


class Client:
    """Threads and forked processes may share it. Connections stay open, one for each request in
    flight."""

    def __init__(
        self,
        url: str = "http://127.0.0.1:8090",
        *,
        timeout: float = 5.0,
        token: str | None = None,
        ca: str | None = None,
    ) -> None:
        """`timeout` is in seconds, for a whole call; only looking up a host name is not bounded.
        `token` is needed where the scorer lists its clients, `ca` where no authority of the system
        has signed its certificate: the file (PEM) of the one that has."""
        parts = urlsplit(url if "://" in url else f"http://{url}")
        if parts.scheme not in ("http", "https") or not parts.hostname:
            raise ValueError(f"{url!r} is no address of a scorer; expected http://HOST:8090")
        secure = parts.scheme == "https"
        self._kind: Callable[..., http.client.HTTPConnection] = http.client.HTTPConnection
        if secure:
            context = ssl.create_default_context(cafile=ca)
            self._kind = partial(http.client.HTTPSConnection, context=context)
        self._host, self._port = parts.hostname, parts.port or (443 if secure else 80)
        self._path = parts.path.rstrip("/") + "/v1/score"
        self._server = f"{parts.scheme}://{self._host}:{self._port}"
        self._timeout = timeout
        self._headers = {"content-type": "application/json"}
        if token is not None:
            self._headers["authorization"] = f"Bearer {token.strip()}"
        self._idle: list[http.client.HTTPConnection] = []
        self._pid = os.getpid()

    def score(
        self, model: str = "", *, timeout: float | None = None, **request: Unpack[Request]
    ) -> Scores:
        """Raises `Error`. `model` may be left out if the prompt is a body that names it."""
        return self._score(model, request, self._deadline(timeout))

    def close(self) -> None:
        while self._idle:
            self._idle.pop().close()

    def __enter__(self) -> Client:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _deadline(self, timeout: float | None) -> float:
        return time.monotonic() + (self._timeout if timeout is None else timeout)

    def _score(self, model: str, request: Mapping[str, Any], deadline: float) -> Scores:
        given = {name: value for name, value in request.items() if value is not None}
        body = _json({"model": model, **given})
        if len(body) > _REQUEST_BYTES:
            text = f"the request has {len(body)} bytes; at most {_REQUEST_BYTES} are allowed"
            raise Error("too_large", f"{text}; send the beginning of the prompt")
        try:
            status, content = self._exchange(body, deadline)
        except socket.timeout as error:
            text = f"{self._server} did not answer in time; raise `timeout`, or ask another scorer"
            raise Error("deadline_exceeded", text) from error
        except http.client.HTTPException as error:
            text = f"{self._server} gave no HTTP answer ({type(error).__name__}); {_EXPECTED}"
            raise Error("unavailable", text) from error
        except OSError as error:
            text = f"{self._server} cannot be reached: {error}; {_EXPECTED}"
            raise Error("unavailable", text) from error
        return self._read(status, content)

    def _exchange(self, body: bytes, deadline: float) -> tuple[int, bytes]:
        if self._pid != os.getpid():
            # On an inherited connection, processes would read each other's answers.
            self._idle, self._pid = [], os.getpid()
        while True:
            try:
                connection = self._idle.pop()
            except IndexError:
                connection = self._kind(self._host, self._port)
            reused = connection.sock is not None
            try:
                answer = self._post(connection, body, deadline)
            except BaseException as error:
                connection.close()
                # The server may have closed it while it was idle. Asking twice does no harm.
                if reused and isinstance(error, ConnectionError):
                    continue
                raise
            self._idle.append(connection)
            return answer

    def _post(
        self, connection: http.client.HTTPConnection, body: bytes, deadline: float
    ) -> tuple[int, bytes]:
        if connection.sock is None:
            connection.timeout = _left(deadline)
            connection.connect()
        stream = connection.sock
        stream.settimeout(_left(deadline))
        connection.request("POST", self._path, body, self._headers)
        stream.settimeout(_left(deadline))
        response = connection.getresponse()
        content = bytearray()
        while len(content) <= _ANSWER_BYTES:
            if not response.isclosed():  # With `Connection: close` the socket is closed too.
                stream.settimeout(_left(deadline))
            piece = response.read1(1 << 20)
            if not piece:
                response.read()  # Only then does the connection take another request.
                return response.status, bytes(content)
            content += piece
        raise http.client.HTTPException(f"an answer of more than {_ANSWER_BYTES} bytes")

    def _read(self, status: int, content: bytes) -> Scores:
        if status in (401, 403):
            code = "unauthenticated" if status == 401 else "permission_denied"
            raise Error(code, content.decode(errors="replace").strip())
        try:
            answer = json.loads(content)
            if status == 200:
                endpoints = [_known(EndpointScore, each) for each in answer["endpoints"]]
                scores: Scores = _known(Scores, {**answer, "endpoints": endpoints})
                return scores
            code, message = answer["code"], answer["error"]
        except (KeyError, TypeError, ValueError) as error:
            text = f"{self._server} answered {status}, but not as a scorer does; {_EXPECTED}"
            raise Error("unavailable", text) from error
        raise Error(code, message, answer.get("field"))


class AsyncClient:
    """`Client` for asyncio, with at most `connections` requests in flight; others wait.

    Requests run in threads, since Python has no asynchronous HTTP client of its own. A call's
    timeout counts from the call on, also while it waits.
    """

    def __init__(
        self,
        url: str = "http://127.0.0.1:8090",
        *,
        timeout: float = 5.0,
        token: str | None = None,
        ca: str | None = None,
        connections: int = 32,
    ) -> None:
        self._client = Client(url, timeout=timeout, token=token, ca=ca)
        self._threads = ThreadPoolExecutor(connections, "kvatlas")

    async def score(
        self, model: str = "", *, timeout: float | None = None, **request: Unpack[Request]
    ) -> Scores:
        """As `Client.score`."""
        deadline = self._client._deadline(timeout)
        run = asyncio.get_running_loop().run_in_executor
        return await run(self._threads, self._client._score, model, request, deadline)

    async def close(self) -> None:
        """Cancels calls that wait for a thread. Those in flight end first."""
        end = partial(self._threads.shutdown, cancel_futures=True)
        await asyncio.get_running_loop().run_in_executor(None, end)
        self._client.close()

    async def __aenter__(self) -> AsyncClient:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


def _json(request: dict[str, Any]) -> bytes:
    return json.dumps(
        request, ensure_ascii=False, separators=(",", ":"), default=_plain
    ).encode()


def _plain(value: Any) -> Any:
    """Arrays and their numbers as JSON knows them."""
    if hasattr(value, "tolist"):
        return value.tolist()
    raise TypeError(f"{type(value).__name__} cannot be sent; expected what JSON has, or an array")


def _left(deadline: float) -> float:
    left = deadline - time.monotonic()
    if left <= 0:
        raise socket.timeout("the deadline has passed")
    return left


def _known(kind: Any, values: Mapping[str, Any]) -> Any:
    """Newer scorers may send more."""
    names = kind.__dataclass_fields__
    return kind(**{name: value for name, value in values.items() if name in names})
