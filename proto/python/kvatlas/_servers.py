"""Connections to KVAtlas processes, and failover between the processes."""

from __future__ import annotations

import http.client
import json
import os
import re
import socket
import ssl
import time
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from types import SimpleNamespace
from typing import Any, Callable, TypeVar
from urllib.parse import urlsplit

from ._errors import Error, invalid

T = TypeVar("T")

# A scorer lists at most 16,384 endpoints, which are some 6 MB.
_ANSWER_BYTES = 64 << 20
# A scorer hangs up on a larger request, often before its refusal can be read.
REQUEST_BYTES = 8 << 20
_DEMOTION_SECONDS = 10
# A success with a length, on a connection that stays open.
_OTHER_HEADERS = rb"(?:(?!connection:|transfer-encoding:|content-length:)[^\r\n]+\r\n)*"
_USUAL_HEAD = re.compile(
    rb"HTTP/1\.1 200 OK\r\n%bcontent-length: (\d{1,9})\r\n%b\r\n" % (_OTHER_HEADERS, _OTHER_HEADERS), re.IGNORECASE
)
_EXPECTED = "expected a scorer's HTTP port, 8090 by default, not its gRPC port"


class Server:
    """One process. Connections stay open, one for each request in flight."""

    def __init__(self, url: str, token: str | None, ca: str | None) -> None:
        try:
            parts = urlsplit(url if "://" in url else f"http://{url}")
            secure = parts.scheme == "https"
            self._host, self._port = parts.hostname or "", parts.port or (443 if secure else 80)
            if parts.scheme not in ("http", "https") or not self._host.encode("idna"):
                raise ValueError(url)
            if " " in url or not url.isprintable() or not parts.path.isascii():
                raise ValueError(url)
        except (TypeError, ValueError):
            raise invalid("url", f"{url!r} is no address of KVAtlas; expected http://HOST:8090") from None
        self._kind: Callable[..., http.client.HTTPConnection] = http.client.HTTPConnection
        if secure:
            try:
                self._kind = partial(http.client.HTTPSConnection, context=ssl.create_default_context(cafile=ca))
            except OSError as error:
                raise invalid("ca", f"{ca} cannot be read: {error}; expected certificates in PEM") from error
        self._prefix = parts.path.rstrip("/").removesuffix("/v1")
        self.name = f"{parts.scheme}://{self._host}:{self._port}"
        host = parts.netloc.rpartition("@")[2] if self._host.isascii() else self._host.encode("idna").decode()
        self._headers = f"host: {host}\r\ncontent-type: application/json\r\n"
        if token is not None:
            if not isinstance(token, str) or not token.isascii() or not token.strip().isprintable():
                raise invalid("token", "the token cannot be sent; expected a `str` with one line of ASCII")
            self._headers += f"authorization: Bearer {token.strip()}\r\n"
        self._idle: list[http.client.HTTPConnection] = []
        self._pid = os.getpid()
        self.demoted_until = 0.0

    def call(self, path: str, body: bytes | None, deadline: float, read: Callable[[Any], T]) -> T:
        """GET, or POST with a body. `read` gets the JSON of an answer with status 200."""
        if body is not None and len(body) > REQUEST_BYTES:
            text = f"the request has {len(body)} bytes; at most {REQUEST_BYTES} are allowed"
            raise Error("too_large", f"{text}; send the beginning of the prompt")
        try:
            status, content = self._exchange(path, body, deadline)
        except socket.timeout as error:
            text = f"{self.name} did not answer in time; raise `timeout`, or give several addresses"
            raise Error("deadline_exceeded", text) from error
        except http.client.HTTPException as error:
            text = f"{self.name} gave no HTTP answer ({type(error).__name__}); {_EXPECTED}"
            raise Error("unavailable", text) from error
        except OSError as error:
            raise Error("unavailable", f"{self.name} cannot be reached: {error}; {_EXPECTED}") from error
        try:
            answer = json.loads(content)
            if status == 200:
                return read(answer)
            raise refusal(answer)
        except (AttributeError, LookupError, TypeError, ValueError) as error:
            if status in (401, 403):  # Older releases and proxies refuse in plain text.
                code = "unauthenticated" if status == 401 else "permission_denied"
                raise Error(code, content.decode(errors="replace").strip()) from None
            text = f"{self.name} answered {status}, but not as a scorer does; {_EXPECTED}"
            raise Error("unavailable", text) from error

    def close(self) -> None:
        with suppress(IndexError):
            while True:
                self._idle.pop().close()

    def _exchange(self, path: str, body: bytes | None, deadline: float) -> tuple[int, bytes]:
        if self._pid != os.getpid():
            # On an inherited connection, processes would read each other's answers.
            self.close()
            self._pid = os.getpid()
        while True:
            try:
                connection = self._idle.pop()
            except IndexError:
                connection = self._kind(self._host, self._port)
            reused = connection.sock is not None
            try:
                answer = self._send(connection, path, body, deadline)
            except BaseException as error:
                connection.close()
                # The server may have closed it while it was idle. Asking twice does no harm.
                if reused and isinstance(error, ConnectionError):
                    continue
                raise
            self._idle.append(connection)
            return answer

    def _send(
        self, connection: http.client.HTTPConnection, path: str, body: bytes | None, deadline: float
    ) -> tuple[int, bytes]:
        if connection.sock is None:
            connection.timeout = _left(deadline)
            connection.connect()
        stream = connection.sock
        # `http.client` takes longer to write and parse headers than the server takes to pick.
        start = f"GET {self._prefix}{path}" if body is None else f"POST {self._prefix}{path}"
        head = f"{start} HTTP/1.1\r\n{self._headers}content-length: {len(body or b'')}\r\n\r\n"
        stream.settimeout(_left(deadline))
        stream.sendall(head.encode() + (body or b""))
        stream.settimeout(_left(deadline))
        with stream.makefile("rb") as reader:
            received = reader.peek()
            usual = _USUAL_HEAD.match(received)
            if usual and len(received) == usual.end() + int(usual[1]):
                return 200, received[usual.end() :]
            source: Any = SimpleNamespace(makefile=lambda *_: reader)
            response = http.client.HTTPResponse(source)
            response.begin()
            content = bytearray()
            while len(content) <= _ANSWER_BYTES:
                stream.settimeout(_left(deadline))
                piece = response.read1(1 << 20)
                if not piece:
                    if response.will_close or response.length:
                        connection.close()
                    return response.status, bytes(content)
                content += piece
        raise http.client.HTTPException(f"an answer of more than {_ANSWER_BYTES} bytes")


def with_failover(servers: Sequence[Server], deadline: float, ask: Callable[[Server, float], T]) -> T:
    """Asks the servers in their order.

    A server that has just failed comes last. Each but the last gets half of the time that is left.
    """
    now = time.monotonic()
    errors: list[Error] = []
    for server in sorted(servers, key=lambda server: max(server.demoted_until, now)):
        is_last = len(errors) == len(servers) - 1
        try:
            answer = ask(server, deadline if is_last else (time.monotonic() + deadline) / 2)
        except Error as error:
            if not error.retryable:
                raise
            server.demoted_until = time.monotonic() + _DEMOTION_SECONDS
            errors.append(error)
        else:
            server.demoted_until = 0
            return answer
    if len(errors) == 1:
        raise errors[0]
    # A caller must learn of a timeout, which costs it the most.
    code = next((error.code for error in errors if error.code == "deadline_exceeded"), errors[-1].code)
    raise Error(code, "no address works: " + ". ".join(map(str, errors))) from errors[-1]


def refusal(body: Any) -> Error:
    return Error(body["code"], body["error"], body.get("field"))


def _left(deadline: float) -> float:
    left = deadline - time.monotonic()
    if left <= 0:
        raise socket.timeout("the deadline has passed")
    return min(left, 1e6)  # Sockets refuse an infinite timeout.
