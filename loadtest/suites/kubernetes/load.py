"""Conversations with a gateway's Service, through the API server's proxy."""

import http.client
import json
import random
import socket
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

from loadtest.suites.kubernetes.cluster import Failure, Namespace, require, wait_for
from loadtest.suites.kubernetes.release import ENGINES, MODEL

CONVERSATIONS = 6
TURNS = 16
PAUSE = 1.0

Messages = list[dict[str, str]]


@dataclass(frozen=True)
class Move:
    text: str
    engine_left: str
    began: float
    ended: float
    cached_tokens: int


@dataclass
class Load:
    space: Namespace
    proxy: str
    answered: int = 0
    hits: int = 0
    left_replaced: int = 0
    failures: list[str] = field(default_factory=list)
    moves: list[Move] = field(default_factory=list)
    # The engine, start and end of each request whose whole prompt was computed.
    misses: list[tuple[str, float, float]] = field(default_factory=list)
    over: threading.Event = field(default_factory=threading.Event)

    def ask(self, messages: Messages) -> tuple[str, str, int]:
        """The reply, the pod that gave it, and its cached tokens."""
        connection = http.client.HTTPConnection("localhost")
        connection.sock = socket.socket(socket.AF_UNIX)
        try:
            connection.sock.settimeout(60)
            connection.sock.connect(self.proxy)
            path = f"/api/v1/namespaces/{self.space.name}/services/q-epp:api/proxy/v1/chat/completions"
            body = json.dumps({"model": MODEL, "messages": messages, "max_tokens": 4})
            connection.request("POST", path, body, {"content-type": "application/json"})
            answer = connection.getresponse()
            text = answer.read().decode()
        finally:
            connection.close()
        require(answer.status == 200, f"{answer.status} {text[:200]}")
        reply = json.loads(text)
        cached = (reply["usage"].get("prompt_tokens_details") or {}).get("cached_tokens", 0)
        return reply["choices"][0]["message"]["content"], answer.headers["x-engine"].removesuffix("-0"), cached

    def talk(self, seed: int) -> None:
        words = random.Random(seed)
        while not self.over.is_set():
            self.converse(words, words.randint(TURNS // 2, TURNS))

    def converse(self, words: random.Random, turns: int) -> None:
        messages: Messages = []
        last = None
        for turn in range(turns):
            question = " ".join(str(words.random()) for _ in range(8 if messages else 80))
            messages.append({"role": "user", "content": question})
            now, began = time.strftime("%X"), time.monotonic()
            try:
                reply, engine, cached = self.ask(messages)
            except (Failure, OSError, http.client.HTTPException) as failure:
                self.failures.append(f"{now} {failure!r}")
                self.over.wait(PAUSE)
                return
            self.answered += 1
            ended = time.monotonic()
            self.hits += cached > 0
            if cached == 0:
                self.misses.append((engine, began, ended))
            if last not in (None, engine):
                if last and last in self.space.pods(ENGINES):
                    text = f"{now} turn {turn + 1} from {last} to {engine}"
                    self.moves.append(Move(text, last, began, ended, cached))
                else:
                    self.left_replaced += 1
            last = engine
            messages.append({"role": "assistant", "content": reply})
            if self.over.wait(PAUSE):
                return

    def needless_moves(self) -> list[str]:
        """Load may move a conversation: from an engine that computes a whole prompt, or to one that has its start."""

        def was_busy(move: Move) -> bool:
            return any(at == move.engine_left and a < move.ended and move.began < b for at, a, b in self.misses)

        return [move.text for move in self.moves if not (move.cached_tokens or was_busy(move))]

    def go_on(self) -> None:
        """Waits until each conversation has had a few more turns."""
        enough = self.answered + 4 * CONVERSATIONS
        wait_for("further answers", lambda: self.answered >= enough)

    def calm_down(self) -> None:
        """Forgets the moves of a release that has just been installed: its gateways may not know its scorers yet."""

        def is_calm() -> bool:
            self.moves.clear()
            for _ in range(3):
                self.go_on()
            return not self.moves

        wait_for("conversations to stay", is_calm)


@contextmanager
def load(space: Namespace, may_move: bool = False) -> Iterator[Load]:
    """No request may fail meanwhile, and no conversation may leave an engine that stays and has room."""
    with tempfile.TemporaryDirectory() as folder, space.serving("proxy", f"--unix-socket={folder}/proxy"):
        running = Load(space, f"{folder}/proxy")
        wait_for("a first answer", lambda: running.ask([{"role": "user", "content": "Hello"}]))
        seeds = [random.getrandbits(64) for _ in range(CONVERSATIONS)]
        threads = [threading.Thread(target=running.talk, args=(seed,)) for seed in seeds]
        for thread in threads:
            thread.start()
        try:
            running.go_on()
            yield running
            running.go_on()
        finally:
            running.over.set()
            for thread in threads:
                thread.join()
            print(
                f"  {running.answered} answered, {running.hits} from a cache, {len(running.failures)} failed, "
                f"{len(running.needless_moves())} moved needlessly, "
                f"{len(running.moves) - len(running.needless_moves())} for load, "
                f"{running.left_replaced} left a replaced one",
                flush=True,
            )
    require(not running.failures, f"requests failed: {running.failures[:5]}")
    require(may_move or not running.needless_moves(), f"conversations moved: {running.needless_moves()[:5]}")
