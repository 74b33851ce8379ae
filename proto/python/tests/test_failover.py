"""The calls that a frozen server gets, in simulated time. Nothing is sent."""

from __future__ import annotations

import time
import unittest
from collections.abc import Callable
from contextlib import suppress
from types import SimpleNamespace
from typing import Any
from unittest import mock

import kvatlas
from kvatlas._servers import Server

FIRST, SECOND, THIRD = URLS = [f"http://127.0.0.1:{port}" for port in (1, 2, 3)]


class FrozenServer(unittest.TestCase):
    def setUp(self) -> None:
        self.now = 1000.0
        self.frozen = {FIRST}
        self.asked: list[str] = []
        # Stands for other threads, while the next call to a frozen server waits.
        self.meanwhile: list[Callable[[], object]] = []
        self.client = kvatlas.Client(URLS)

        def call(server: Server, _path: str, _body: bytes, deadline: float, _read: object) -> Any:
            self.asked.append(server.name)
            if server.name not in self.frozen and self.now < deadline:
                return SimpleNamespace(route_keys=[], renderings=[])

            self.now = max(self.now, deadline - 0.01)
            others, self.meanwhile = self.meanwhile, []
            for other in others:
                other()
            self.now = max(self.now, deadline)
            raise kvatlas.Error("deadline_exceeded", "frozen")

        for patch in (mock.patch.object(Server, "call", call), mock.patch.object(time, "monotonic", lambda: self.now)):
            patch.start()
            self.addCleanup(patch.stop)

    def ask(self, method: str = "score", timeout: float = 5) -> list[str]:
        """The servers that were asked until the call ended. A prompt of tokens prefers the first address."""
        before = len(self.asked)
        with suppress(kvatlas.Error):
            getattr(self.client, method)("m", tokens=[1], timeout=timeout)
        return self.asked[before:]

    def test_frozen_server_gets_one_call_at_a_time(self) -> None:
        self.ask()

        for method, timeout in (("score", 5), ("pick", 5), ("score", 60)):
            self.now += 11
            self.meanwhile = [self.ask] * 3
            self.assertEqual(self.ask(method, timeout), [FIRST] + [SECOND] * 4)

    def test_each_of_two_frozen_servers_gets_one_call_at_a_time(self) -> None:
        self.frozen = {FIRST, SECOND}
        self.ask()
        self.now += 11

        self.meanwhile = [self.ask] * 2
        self.assertEqual(self.ask(timeout=8), [FIRST, SECOND, THIRD, THIRD, THIRD])

    def test_recovered_server_gets_its_calls_back(self) -> None:
        self.ask()
        self.frozen.clear()
        self.assertEqual(self.ask(), [SECOND])

        self.now += 11
        with self.assertRaises(TypeError):
            self.client.score("m", tokens=[-1])
        self.assertEqual(self.ask() + self.ask(), [FIRST, FIRST])

    def test_expired_call_asks_and_blames_nobody(self) -> None:
        self.frozen.clear()

        for method in (self.client.score, self.client.pick):
            with self.assertRaises(kvatlas.Error) as expired:
                method("m", tokens=[1], timeout=-0.1)
            self.assertEqual(expired.exception.code, "deadline_exceeded")

        self.ask()
        self.assertEqual(self.asked, [FIRST])


if __name__ == "__main__":
    unittest.main()
