"""Connections to KVAtlas processes, and failover between the processes."""

from __future__ import annotations

import copy
import http.client
import json
import math
import os
import re
import socket
import ssl
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from types import SimpleNamespace
from typing import Any, Callable, TypeVar
from urllib.parse import urlsplit

from ._errors import Error, invalid
from ._idle import IdleConnections
from ._late import LateConnections
from ._tcp import is_closed_or_dead, set_options
from ._throttle import Throttle
from ._token import Token

T = TypeVar("T")

# A scorer lists at most 16,384 endpoints, which are some 6 MB.
_ANSWER_BYTES = 64 << 20
# A scorer hangs up on a larger request, often before its refusal can be read.
REQUEST_BYTES = 8 << 20
_DEMOTION_SECONDS = 10
# A call to a server that has failed keeps other calls away for at most so long.
_PROBE_SECONDS_MAX = 60
# A success with a length, on a connection that stays open.
_OTHER_HEADERS = rb"(?:(?!connection:|transfer-encoding:|content-length:)[^\r\n]+\r\n)*"
_USUAL_HEAD = re.compile(
    rb"HTTP/1\.1 200 OK\r\n%bcontent-length: (\d{1,9})\r\n%b\r\n" % (_OTHER_HEADERS, _OTHER_HEADERS), re.IGNORECASE
)
_HOST_NAME = re.compile(r"[\w:-]{1,63}(\.[\w-]{1,63})*", re.ASCII)
_EXPECTED = "expected a scorer's HTTP port, 8090 by default, not its gRPC port"


class _NoAnswerYet(socket.timeout):
    """The deadline has passed after the whole request was sent, and before a byte of the answer was read."""


class Server:
    """One process. Connections stay open, one for each request in flight."""

    def __init__(self, url: str, token: Token, ca: str | None, server_name: str | None) -> None:
        try:
            parts = urlsplit(url if "://" in url else f"http://{url}")
            secure = parts.scheme == "https"
            self.host, self._port = parts.hostname or "", parts.port or (443 if secure else 80)
            if parts.scheme not in ("http", "https") or not self.host.encode("idna"):
                raise ValueError(url)
            if " " in url or not url.isprintable() or not parts.path.isascii():
                raise ValueError(url)
        except (TypeError, ValueError):
            raise invalid("url", f"{url!r} is no address of KVAtlas; expected http://HOST:8090") from None

        if server_name is not None and not (isinstance(server_name, str) and _HOST_NAME.fullmatch(server_name)):
            raise invalid("server_name", f"found {server_name!r}; expected a name in the server's certificate")
        self._server_name = server_name or self.host

        self._tls: ssl.SSLContext | None = None
        if secure:
            try:
                self._tls = ssl.create_default_context(cafile=ca)
            except OSError as error:
                raise invalid("ca", f"{ca} cannot be read: {error}; expected certificates in PEM") from error

        self._prefix = parts.path.rstrip("/").removesuffix("/v1")
        self.origin = f"{parts.scheme}://{self.host}:{self._port}"
        self.name = self.origin
        host = parts.netloc.rpartition("@")[2] if self.host.isascii() else self.host.encode("idna").decode()
        self._headers = f"host: {host}\r\ncontent-type: application/json\r\n"
        self._token = token
        self._reset((self.host,))

    def at(self, addresses: tuple[str, ...]) -> Server:
        """The process at the first of these IP addresses that connects. TLS and `Host` keep the name."""
        server = copy.copy(self)
        server.name = f"{self.name} at {addresses[0]}"
        server._reset(addresses)
        return server

    def _reset(self, addresses: tuple[str, ...]) -> None:
        self.addresses = addresses
        self.demoted_until = 0.0
        self.throttle = Throttle()
        self._idle = IdleConnections()
        self._late = LateConnections()
        self._pid = os.getpid()

    def call(self, path: str, body: bytes | None, deadline: float, read: Callable[[Any], T]) -> T:
        """GET, or POST with a body. `read` gets the JSON of an answer with status 200."""
        if body is not None and len(body) > REQUEST_BYTES:
            text = f"the request has {len(body)} bytes; at most {REQUEST_BYTES} are allowed"
            raise Error("too_large", f"{text}; send the beginning of the prompt")

        token = self._token.current()
        began = time.monotonic()
        try:
            status, content = self._exchange(path, body, token, deadline)
            if status == 401 and (renewed := self._token.reread()) != token:
                status, content = self._exchange(path, body, renewed, deadline)
        except socket.timeout as error:
            # The other connections may be dead too, and each would cost a call.
            self._idle.close(kept_before=began)
            if is_closed_or_dead(error):
                raise Error("unavailable", f"the connection to {self.name} is dead: {error}") from error
            text = f"{self.name} did not answer in time; raise `timeout`, or give several addresses"
            raise Error("deadline_exceeded", text) from error
        except http.client.HTTPException as error:
            text = f"{self.name} gave no HTTP answer ({type(error).__name__}); {_EXPECTED}"
            raise Error("unavailable", text) from error
        except ssl.SSLCertVerificationError as error:
            raise Error("unavailable", f"{self.name} is not trusted: {error}; check `ca` and `server_name`") from error
        except OSError as error:
            raise Error("unavailable", f"{self.name} cannot be reached: {error}; {_EXPECTED}") from error
        try:
            answer = json.loads(content)
            if status == 200:
                return read(answer)
            if status == 401:
                answer["error"] = self._token.explain(answer["error"])
            raise refusal(answer)
        except (AttributeError, LookupError, TypeError, ValueError) as error:
            if status in (401, 403):  # Proxies refuse in plain text.
                text = content.decode(errors="replace").strip()
                if status == 401:
                    raise Error("unauthenticated", self._token.explain(text)) from None
                raise Error("permission_denied", text) from None
            text = f"{self.name} answered {status}, but not as a scorer does; {_EXPECTED}"
            raise Error("unavailable", text) from error

    def close(self) -> None:
        self._late.close()
        self._idle.close()

    def _request(self, path: str, body: bytes | None, token: str | None, deadline: float) -> bytes:
        # `http.client` takes longer to write and parse headers than the server takes to pick.
        start = f"GET {self._prefix}{path}" if body is None else f"POST {self._prefix}{path}"
        authorization = "" if token is None else f"authorization: Bearer {token}\r\n"
        timeout = f"x-kvatlas-timeout-ms: {math.ceil(1000 * _left(deadline))}\r\n"
        head = f"{start} HTTP/1.1\r\n{self._headers}{authorization}{timeout}content-length: {len(body or b'')}\r\n\r\n"
        return head.encode() + (body or b"")

    def _exchange(self, path: str, body: bytes | None, token: str | None, deadline: float) -> tuple[int, bytes]:
        if self._pid != os.getpid():
            # On an inherited connection, processes would read each other's answers.
            self.close()
            self._pid = os.getpid()

        while True:
            reused = self._idle.take() or self._late.take_answered()
            stream = reused or self._connect(deadline)

            try:
                answer = self._send(stream, self._request(path, body, token, deadline), deadline)
            except _NoAnswerYet:
                # Closing is what withdraws a waiting pick.
                if self._tls and path == "/v1/score":
                    self._late.keep(stream)
                else:
                    stream.close()
                raise
            except BaseException as error:
                stream.close()
                # It may have ended while it was idle. Asking twice does no harm.
                if reused and is_closed_or_dead(error):
                    continue
                raise

            if stream.fileno() >= 0:
                self._idle.keep(stream)
            return answer

    def _connect(self, deadline: float) -> socket.socket:
        for address in self.addresses[:-1]:
            with suppress(OSError):
                return self._connect_to(address, _left(deadline) / 2)

        # A host that is down must leave time for the other addresses of its name.
        share = 1 if self.addresses == (self.host,) else 0.5
        return self._connect_to(self.addresses[-1], _left(deadline) * share)

    def _connect_to(self, address: str, timeout: float) -> socket.socket:
        stream = socket.create_connection((address, self._port), timeout)
        set_options(stream)
        return self._tls.wrap_socket(stream, server_hostname=self._server_name) if self._tls else stream

    def _send(self, stream: socket.socket, request: bytes, deadline: float) -> tuple[int, bytes]:
        """Closes the stream if it can take no further request."""
        stream.settimeout(_left(deadline))
        stream.sendall(request)

        with stream.makefile("rb") as reader:
            try:
                stream.settimeout(_left(deadline))
                received = reader.peek()
            except socket.timeout as error:
                if is_closed_or_dead(error):
                    raise
                raise _NoAnswerYet from error

            usual = _USUAL_HEAD.match(received)
            if usual and len(received) == usual.end() + int(usual[1]):
                return 200, received[usual.end() :]
            source: Any = SimpleNamespace(makefile=lambda *_: reader)
            # A response that outlives its reader fails in its finalizer, which Python 3.13 and newer print.
            with http.client.HTTPResponse(source) as response:
                response.begin()
                content = bytearray()
                while len(content) <= _ANSWER_BYTES:
                    stream.settimeout(_left(deadline))
                    piece = response.read1(1 << 20)
                    if not piece:
                        if response.will_close or response.length:
                            stream.close()
                        return response.status, bytes(content)
                    content += piece
        raise http.client.HTTPException(f"an answer of more than {_ANSWER_BYTES} bytes")


def with_failover(
    servers: Sequence[Server], deadline: float, ask: Callable[[Server, float], T], *, may_queue: bool = False
) -> T:
    """Asks the servers in their order.

    A server that has just failed comes last. Later it gets one call at a time, until it has answered.
    Each but the last gets half of the time that is left.
    A call that `may_queue` is slow at healthy servers too, so it saves no time for other addresses of the same name.

    An overloaded server comes after the other working ones, once it has had its share of calls. It then gets no
    call that another has refused, or the load would multiply when all are overloaded.
    """
    if time.monotonic() >= deadline:
        text = "the timeout had passed before the call was sent; raise `timeout`, or `connections` of an `AsyncClient`"
        raise Error("deadline_exceeded", text)

    errors: list[Error] = []
    precondition_error: Error | None = None
    untried = list(servers)
    while untried:
        now = time.monotonic()
        untried.sort(key=lambda server: (max(server.demoted_until, now), server.throttle.is_exhausted()))
        server = untried.pop(0)
        is_last = all(other.origin == server.origin for other in untried) if may_queue else not untried
        until = deadline if is_last else (now + deadline) / 2
        server.throttle.sent()
        try:
            with _probing(server, min(until, now + _PROBE_SECONDS_MAX)):
                answer = ask(server, until)
        except Error as error:
            # A scorer that has just started may lack a tokenizer that the others have.
            if error.code == "failed_precondition" and untried and not may_queue:
                precondition_error = error
                continue
            if not error.retryable:
                raise
            errors.append(error)
            server.throttle.failed()

            is_refusal = error.code == "resource_exhausted"
            if is_refusal:
                untried = [other for other in untried if not other.throttle.is_exhausted()]
            # A queue may take long to refuse. A scorer refuses at once, and keeps its conversations.
            if may_queue or not is_refusal:
                server.demoted_until = time.monotonic() + _DEMOTION_SECONDS
            if time.monotonic() >= deadline:
                break
        else:
            server.demoted_until = 0
            server.throttle.answered()
            return answer
    if precondition_error:
        raise precondition_error
    if len(errors) == 1:
        raise errors[0]
    # A caller must learn of a timeout, which costs it the most.
    code = next((error.code for error in errors if error.code == "deadline_exceeded"), errors[-1].code)
    raise Error(code, "no address works: " + ". ".join(map(str, errors))) from errors[-1]


@contextmanager
def _probing(server: Server, until: float) -> Iterator[None]:
    """Renews the demotion of a server that has not answered since its failure, for the time of one call."""
    before = server.demoted_until
    renewed = until + _DEMOTION_SECONDS
    is_probe = 0 < before < renewed
    if is_probe:
        server.demoted_until = renewed
    try:
        yield
    finally:
        # A call with a wrong argument says nothing about the server.
        if is_probe and server.demoted_until == renewed:
            server.demoted_until = before


def refusal(body: Any) -> Error:
    return Error(body["code"], body["error"], body.get("field"))


def _left(deadline: float) -> float:
    left = deadline - time.monotonic()
    if left <= 0:
        raise socket.timeout("the deadline has passed")
    return min(left, 1e6)  # Sockets refuse an infinite timeout.
