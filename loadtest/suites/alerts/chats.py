"""Clients that send new chats, which no scorer has in its token cache."""

import itertools
import random
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from http.client import HTTPConnection, HTTPException

from loadtest.suites.alerts.engine import MODEL

# Long chats of rare words keep ten times a scorer's capacity within what Python can send.
CHAT_BYTES = 100_000
CONNECTIONS_MAX = 256


class Chats:
    """Sends `rate` chats a second at random times, whether or not earlier ones have ended."""

    def __init__(self, gateways: list[str], cleanup: ExitStack) -> None:
        self.rate = 0.0
        self.failures: list[str] = []

        self.random = random.Random(1)
        words = ["".join(self.random.choices("etaoinshrdlu", k=self.random.randint(5, 12))) for _ in range(700_000)]
        self.text = " ".join(words)

        self.gateways = itertools.cycle(gateways)
        self.local = threading.local()
        self.threads = ThreadPoolExecutor(CONNECTIONS_MAX)
        self.stopped = threading.Event()
        pacer = threading.Thread(target=self.keep_sending)
        pacer.start()
        cleanup.callback(self.threads.shutdown, cancel_futures=True)
        cleanup.callback(pacer.join)
        cleanup.callback(self.stopped.set)

    def keep_sending(self) -> None:
        due_at = time.monotonic()
        while not self.stopped.wait(due_at - time.monotonic()):
            rate = self.rate
            if rate:
                self.threads.submit(self.send)
            due_at += self.random.expovariate(rate) if rate else 0.01

    def send_in_turn(self, clients: int, seconds: float) -> None:
        """Each of these clients waits for its answer."""
        until = time.monotonic() + seconds

        def repeat(_: int) -> None:
            while time.monotonic() < until:
                self.send()

        list(self.threads.map(repeat, range(clients)))

    def send(self) -> None:
        start = self.random.randrange(len(self.text) - CHAT_BYTES)
        content = f"{self.random.getrandbits(60)} {self.text[start : start + CHAT_BYTES]}"
        body = f'{{"model":"{MODEL}","stream":true,"messages":[{{"role":"user","content":"{content}"}}]}}'

        if not hasattr(self.local, "connection"):
            self.local.connection = HTTPConnection(next(self.gateways), timeout=30)
        connection: HTTPConnection = self.local.connection
        try:
            connection.request("POST", "/v1/chat/completions", body.encode(), {"content-type": "application/json"})
            response = connection.getresponse()
            answer = response.read()
            if response.status != 200 or b"[DONE]" not in answer:
                self.failures.append(f"{response.status} {answer!r}")
        except (OSError, HTTPException) as error:
            connection.close()
            self.failures.append(repr(error))
