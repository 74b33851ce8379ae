"""The client follows a token file and the addresses of a name. Needs all of 127.0.0.0/8, as on Linux."""

from __future__ import annotations

import json
import socket
import tempfile
import threading
import time
import unittest
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from unittest import mock

import kvatlas
from kvatlas import _names
from kvatlas._reports import Reporter
from kvatlas._servers import Server

ANSWER = {"endpoints": [], "revision": 1, "age_ms": 0, "state": "live"}
NAME = "scorers.test"
HOSTS = ["127.0.0.2", "127.0.0.3", "127.0.0.4"]
CLOSED_HOST = "127.0.0.5"
RESOLVE = socket.getaddrinfo


class Scorer(ThreadingHTTPServer):
    """Answers with its own address as the model."""

    def __init__(self, host: str, port: int) -> None:
        super().__init__((host, port), Handler)
        self.host = host
        self.tokens: list[str] = []
        self.refused_token = ""


class Handler(BaseHTTPRequestHandler):
    server: Scorer

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["content-length"]))
        token = self.headers.get("authorization", "none").removeprefix("Bearer ")
        self.server.tokens.append(token)

        self.send_response_only(401 if token == self.server.refused_token else 200)
        self.end_headers()
        self.wfile.write(json.dumps(ANSWER | {"model": self.server.host}).encode())


class Renewal(unittest.TestCase):
    def setUp(self) -> None:
        self.addresses = HOSTS[:1]
        self.seconds = 1000.0
        self.may_resolve = threading.Event()
        self.may_resolve.set()

        self.addCleanup(mock.patch.stopall)
        mock.patch.object(socket, "getfqdn", str).start()
        mock.patch.object(socket, "getaddrinfo", self.resolve).start()
        mock.patch.object(time, "monotonic", lambda: self.seconds).start()
        mock.patch.object(_names, "_WAIT_SECONDS", 50).start()

        self.first = self.start_scorer(HOSTS[0], 0)
        for host in HOSTS[1:]:
            self.start_scorer(host, self.first.server_port)

        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        self.file = Path(folder.name, "token")
        self.file.write_text("old\n")

        self.client = kvatlas.Client(f"{NAME}:{self.first.server_port}", token_file=self.file, timeout=200)
        self.addCleanup(self.client.close)

    def start_scorer(self, host: str, port: int) -> Scorer:
        scorer = Scorer(host, port)
        threading.Thread(target=scorer.serve_forever, args=[0.01], daemon=True).start()
        self.addCleanup(scorer.server_close)
        self.addCleanup(scorer.shutdown)
        return scorer

    def resolve(self, host: str, *arguments: Any, **options: Any) -> list[Any]:
        if host != NAME:
            return RESOLVE(host, *arguments, **options)

        self.may_resolve.wait()
        if not self.addresses:
            raise socket.gaierror("no name server")
        return [record for address in self.addresses for record in RESOLVE(address, *arguments, **options)]

    def scorers_a_minute_later(self, addresses: list[str]) -> list[str]:
        """The scorer of each of 60 conversations."""
        self.addresses = addresses
        self.seconds += 60
        return [self.client.score("m", text=f"{number:04}").model for number in range(60)]

    def test_a_refused_token_is_read_again_and_only_a_new_one_is_sent(self) -> None:
        self.first.refused_token = "old"
        self.assertRaises(kvatlas.Error, self.client.score, "m", text="Hi")

        self.file.write_text("new\n")
        self.client.score("m", text="Hi")
        self.assertEqual(self.first.tokens, ["old", "old", "new"])

    def test_a_refusal_names_the_token_file_and_what_is_wrong_with_it(self) -> None:
        for token, cause in [("", "is empty"), ('"s3cret"', "has quotes"), ("s3cret", "is from")]:
            self.file.write_text(f"{token}\n")
            self.first.refused_token = token

            client = kvatlas.Client(f"{NAME}:{self.first.server_port}", token_file=self.file)
            with client, self.assertRaisesRegex(kvatlas.Error, cause) as refused:
                client.score("m", text="Hi")

            self.assertIn(str(self.file), str(refused.exception))
            self.assertNotIn("s3cret", str(refused.exception))

    def test_the_file_is_followed_while_it_has_a_token(self) -> None:
        for content in ("", "two\nlines", "new"):
            self.file.write_text(content)
            self.seconds += 60
            self.client.score("m", text="Hi")
        self.assertEqual(self.first.tokens, ["old", "old", "new"])

    def test_conversations_spread_over_the_addresses_and_stay(self) -> None:
        before = self.scorers_a_minute_later(HOSTS[:2])
        self.assertEqual(set(before), set(HOSTS[:2]))

        after = self.scorers_a_minute_later(HOSTS[::-1])
        moved_to = {scorer for number, scorer in enumerate(after) if scorer != before[number]}
        self.assertEqual(moved_to, {HOSTS[2]})
        self.assertEqual(set(self.scorers_a_minute_later(HOSTS[2:])), {HOSTS[2]})

    def test_a_pick_has_its_whole_timeout_and_the_next_one_goes_elsewhere(self) -> None:
        self.addresses = HOSTS
        waits = []

        def time_out(server: Server, path: str, body: bytes, deadline: float, read: object) -> None:
            waits.append((server.addresses[0], deadline - self.seconds))
            self.seconds = deadline
            raise kvatlas.Error("deadline_exceeded", "no answer")

        with mock.patch.object(Server, "call", time_out):
            self.assertRaises(kvatlas.Error, self.client.pick, text="Hi")
            self.assertRaises(kvatlas.Error, self.client.pick_batch, "m", [{"text": "Hi"}])
        self.assertEqual(waits, [(HOSTS[0], 200), (HOSTS[1], 200)])

    def test_a_flush_includes_the_picks_of_a_departed_server(self) -> None:
        reporters = []
        for addresses in (HOSTS[:1], HOSTS[1:]):
            self.scorers_a_minute_later(addresses)
            reporters.append(self.client._reporter(self.client._servers[0]))

        with mock.patch.object(Reporter, "flush", autospec=True) as flush:
            self.client.flush()
        self.assertCountEqual([call.args[0] for call in flush.call_args_list], reporters)

    def test_addresses_without_a_scorer_cost_no_call(self) -> None:
        for closed in ("::1", CLOSED_HOST):
            self.assertEqual(set(self.scorers_a_minute_later([closed, *HOSTS])), set(HOSTS))

    def test_a_name_server_that_fails_or_hangs_costs_no_call(self) -> None:
        before = self.scorers_a_minute_later(HOSTS)
        self.assertEqual(self.scorers_a_minute_later([]), before)

        self.may_resolve.clear()
        self.addCleanup(self.may_resolve.set)
        with mock.patch.object(_names, "_WAIT_SECONDS", 0.001):
            self.assertEqual(self.scorers_a_minute_later(HOSTS), before)


if __name__ == "__main__":
    unittest.main()
