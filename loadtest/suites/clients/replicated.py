"""A replicated deployment before a simulated engine. Each process has a loopback address of its own, like a pod."""

import json
import os
import random
import re
import subprocess
import time
import urllib.request
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
TOKENIZER = ROOT / "testdata/vllm/model"
MODEL = "q"
PROMPT = "The sky is blue. " * 100

# These are below the ports of outgoing connections, so none is taken while its process restarts.
GRPC_PORT, HTTP_PORT, INFERENCE_PORT, EVENTS_PORT, REPLAY_PORT = random.sample(range(20_000, 30_000), 5)

ENGINE = "127.0.1.1"
STORES = ["127.0.2.1", "127.0.2.2", "127.0.2.3"]
INGESTORS = ["127.0.3.1", "127.0.3.2"]
SCORERS = ["127.0.4.1", "127.0.4.2"]
GATEWAYS = ["127.0.5.1", "127.0.5.2"]

PATIENCE_SECONDS = 120
WITHOUT_PROXY = urllib.request.build_opener(urllib.request.ProxyHandler({}))


class Failure(Exception):
    """The suite has not seen what it expects."""


class Process:
    def __init__(self, command: list[str], log: Path, cleanup: ExitStack, **variables: str) -> None:
        self.command = command
        self.log = log
        self.cleanup = cleanup
        self.environment = {**os.environ, "TMPDIR": str(log.parent), "HF_HUB_OFFLINE": "1", **variables}
        self.start()

    def start(self) -> None:
        with self.log.open("ab") as log:
            self.running = subprocess.Popen(
                self.command, cwd=self.log.parent, env=self.environment, stdout=log, stderr=log
            )

        self.cleanup.callback(self.running.wait)
        self.cleanup.callback(self.running.kill)

    def stop(self) -> None:
        self.running.terminate()
        wait_until(f"the end of {self.log.stem}", lambda: self.running.poll() is not None)

    def restart(self) -> None:
        self.stop()
        self.start()


class Deployment:
    def __init__(self, kvatlas: Path, folder: Path, cleanup: ExitStack) -> None:
        self.kvatlas = kvatlas
        self.folder = folder
        self.cleanup = cleanup
        self.by_host: dict[str, Process] = {}

    def start(self, simulator: Path) -> None:
        self.start_store_and_ingestors(simulator)
        for host in SCORERS:
            self.start_scorer(host)
        for host in GATEWAYS:
            pick = f"--set=epp.pick_grpc={host}:{GRPC_PORT}"
            self.start_role("gateway", host, "--listen", f"{host}:{INFERENCE_PORT}", pick)

        for host in self.by_host:
            wait_until_ready(host)

    def start_store_and_ingestors(self, simulator: Path) -> None:
        start_engine(simulator, self.folder, self.cleanup)

        (self.folder / "kvatlas.yaml").write_text(json.dumps(configuration()))
        for number, host in enumerate(STORES, 1):
            self.start_role("store", host, "--node-id", str(number), "--listen", f"{host}:{GRPC_PORT}", "--data", host)
        for host in INGESTORS:
            self.start_role("ingestor", host, "--bind", f"tcp://{host}:{EVENTS_PORT}")

    def start_scorer(self, host: str, *flags: str) -> None:
        self.start_role("scorer", host, "--grpc", f"{host}:{GRPC_PORT}", "--model", f"{MODEL}={TOKENIZER}", *flags)

    def start_role(self, role: str, host: str, *flags: str) -> None:
        command = [str(self.kvatlas), role, "--config", "kvatlas.yaml", "--http", f"{host}:{HTTP_PORT}", *flags]
        self.by_host[host] = Process(command, self.folder / f"{role}-{host}.log", self.cleanup)


def start_engine(simulator: Path, folder: Path, cleanup: ExitStack) -> None:
    command = [str(simulator), "--listen", f"{ENGINE}:{INFERENCE_PORT}", "--model", MODEL, "--speed", "0"]
    command += ["--like", "v0.32", "--tokenizer", str(TOKENIZER / "tokenizer.json")]
    command += ["--events", f"bind={ENGINE}:{EVENTS_PORT}", "--replay", f"{ENGINE}:{REPLAY_PORT}"]
    Process(command, folder / "engine.log", cleanup)
    wait_until("the engine", lambda: ask(f"{ENGINE}:{INFERENCE_PORT}/v1/models"))


def configuration() -> dict[str, object]:
    stores = [f"{host}:{GRPC_PORT}" for host in STORES]
    events = {"address": f"tcp://{ENGINE}:{EVENTS_PORT}", "replay": f"tcp://{ENGINE}:{REPLAY_PORT}"}
    return {
        # Clients call under names such as python.test, and so do not count as local.
        "access": {"networks": {"api": ["127.0.0.0/8"]}},
        "store": {"backend": "raft", "addresses": stores, "peers": dict(enumerate(stores, 1)), "bootstrap": True},
        "ingest": {"connect": [events]},
        "epp": {"endpoints": [f"{ENGINE}:{INFERENCE_PORT}"], "scorers": [f"{host}:{GRPC_PORT}" for host in SCORERS]},
    }


def cache_prompt() -> int:
    """Returns the tokens that the engine itself reports as cached, once every scorer knows of the prompt."""
    request = {"model": MODEL, "prompt": PROMPT, "max_tokens": 1}
    for _ in range(2):
        answer = json.loads(ask(f"{ENGINE}:{INFERENCE_PORT}/v1/completions", request))

    def is_indexed(host: str) -> bool:
        return bool(json.loads(ask(f"{host}:{HTTP_PORT}/v1/score", {"model": MODEL, "text": PROMPT}))["endpoints"])

    def is_indexed_everywhere() -> bool:
        # An ingestor that has subscribed late asks for a replay at the engine's next event.
        ask(f"{ENGINE}:{INFERENCE_PORT}/v1/completions", {**request, "prompt": f"{time.monotonic()} {PROMPT}"})
        return all(map(is_indexed, SCORERS))

    wait_until("the prompt's events", is_indexed_everywhere)
    return int(answer["usage"]["prompt_tokens_details"]["cached_tokens"])


def answers_of(scorer: str) -> int:
    metrics = ask(f"{scorer}:{HTTP_PORT}/metrics")
    return sum(map(int, re.findall(r'^kvatlas_scorer_requests_total\S*="ok"\S* (\d+)', metrics, re.MULTILINE)))


def ask(url: str, body: object = None) -> str:
    data = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(f"http://{url}", data, {"content-type": "application/json"})
    with WITHOUT_PROXY.open(request, timeout=30) as answer:
        return str(answer.read().decode())


def wait_until_ready(host: str) -> None:
    wait_until(f"the readiness of {host}", lambda: ask(f"{host}:{HTTP_PORT}/readyz"))


def wait_until(what: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + PATIENCE_SECONDS
    while time.monotonic() < deadline:
        with suppress(OSError):
            if condition():
                return
        time.sleep(0.2)
    raise Failure(f"waited {PATIENCE_SECONDS} s for {what}")
