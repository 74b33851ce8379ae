"""Connections that die in silence cost at most one call, and those that work stay open."""

from __future__ import annotations

import errno
import json
import os
import socket
import threading
import unittest
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from unittest import mock

import kvatlas

PATIENCE_SECONDS = 60
CONNECTIONS = 4


class Scorer(ThreadingHTTPServer):
    """Never answers the prompt "silent", or on the connections whose numbers are below `dead`."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.lock = threading.Lock()
        self.connections = 0
        self.dead = 0
        self.together = threading.Barrier(CONNECTIONS, timeout=PATIENCE_SECONDS)


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: Scorer

    def handle(self) -> None:
        with self.server.lock:
            self.number = self.server.connections
            self.server.connections += 1
        with suppress(OSError):
            super().handle()

    def do_POST(self) -> None:
        text = json.loads(self.rfile.read(int(self.headers["content-length"])))["text"]
        if text == "silent" or self.number < self.server.dead:
            return
        if text == "together":
            self.server.together.wait()

        body = json.dumps({"model": "m", "revision": 1, "age_ms": 0, "state": "live", "prompt_tokens": 1}).encode()
        self.wfile.write(b"HTTP/1.1 200 OK\r\ncontent-length: %d\r\n\r\n%b" % (len(body), body))

    def log_message(self, *_: Any) -> None:
        pass


class DeadConnections(unittest.TestCase):
    def setUp(self) -> None:
        self.scorer = Scorer()
        threading.Thread(target=self.scorer.serve_forever, daemon=True).start()
        self.addCleanup(self.scorer.server_close)
        self.addCleanup(self.scorer.shutdown)

        self.client = kvatlas.Client(f"http://127.0.0.1:{self.scorer.server_port}", timeout=PATIENCE_SECONDS)
        self.addCleanup(self.client.close)
        with ThreadPoolExecutor(CONNECTIONS) as threads:
            list(threads.map(lambda _: self.client.score("m", text="together"), range(CONNECTIONS)))

    def time_out(self, text: str) -> None:
        with self.assertRaisesRegex(kvatlas.Error, "in time"):
            self.client.score("m", text=text, timeout=1)

    def test_timeout_closes_the_connections_that_were_idle_throughout(self) -> None:
        self.scorer.dead = CONNECTIONS
        self.time_out("a")

        self.client.score("m", text="a")
        self.assertEqual(self.scorer.connections, CONNECTIONS + 1)

    def test_timeout_keeps_a_connection_that_has_answered_meanwhile(self) -> None:
        def call_meanwhile(reader: socket.SocketIO, buffer: memoryview) -> int | None:
            patch.stop()
            self.client.score("m", text="a")
            return reader.readinto(buffer)

        patch = mock.patch.object(socket.SocketIO, "readinto", call_meanwhile)
        patch.start()
        self.time_out("silent")

        self.client.score("m", text="a")
        self.assertEqual(self.scorer.connections, CONNECTIONS)

    def test_call_is_repeated_if_the_system_has_ended_its_kept_connection(self) -> None:
        def end_connection(*_: object) -> None:
            patch.stop()
            raise OSError(errno.ETIMEDOUT, os.strerror(errno.ETIMEDOUT))

        patch = mock.patch.object(socket.SocketIO, "readinto", end_connection)
        patch.start()

        self.assertEqual(self.client.score("m", text="a").prompt_tokens, 1)

    @unittest.skipUnless(hasattr(socket, "TCP_USER_TIMEOUT"), "only Linux has the option")
    def test_connection_has_a_user_timeout_with_room_for_five_probes(self) -> None:
        stream = socket.create_connection(("127.0.0.1", self.scorer.server_port))
        self.client.close()
        with mock.patch.object(socket, "create_connection", return_value=stream):
            self.client.score("m", text="a")

        options = (socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL, socket.TCP_USER_TIMEOUT)
        first_probe, interval, timeout_ms = (stream.getsockopt(socket.IPPROTO_TCP, option) for option in options)
        self.assertTrue(stream.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE))
        self.assertEqual(timeout_ms, 25_000)
        self.assertLessEqual(1000 * (first_probe + 5 * interval), timeout_ms)


if __name__ == "__main__":
    unittest.main()
