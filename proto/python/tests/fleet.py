"""Simulated engines and `kvatlas` as processes on loopback, and the examples of `docs/guides/integrations`.

`KVATLAS_BINARY` names the program. `loadtest-engine-sim` lies beside it, or where `ENGINE_SIM` says.
"""

from __future__ import annotations

import atexit
import json
import os
import random
import re
import shutil
import socket
import subprocess
import tempfile
import textwrap
import time
import unittest
import urllib.request
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from functools import cache
from pathlib import Path
from typing import Any

REPOSITORY = Path(__file__).resolve().parents[3]
KVATLAS = Path(os.environ.get("KVATLAS_BINARY", REPOSITORY / "target/release/kvatlas"))
ENGINE_SIM = os.environ.get("ENGINE_SIM", KVATLAS.with_name("loadtest-engine-sim"))
MODEL = "Qwen/Qwen3-32B"
MODEL_FILES = REPOSITORY / "testdata/vllm/model"

os.environ["no_proxy"] = "*"


def call(url: str, body: object = None, method: str | None = None) -> Any:
    data = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(url, data, {"content-type": "application/json"}, method=method)
    with urllib.request.urlopen(request, timeout=120) as response:
        content = response.read()
        return json.loads(content) if content.startswith((b"{", b"[")) else content


def wait_for(what: str, holds: Callable[[], object], seconds: float = 120) -> None:
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        try:
            if holds():
                return
        except OSError:
            pass
        time.sleep(0.05)
    raise AssertionError(f"{what}: not within {seconds} s")


def free_address() -> str:
    """Claims a port as `free_port` in simulator/src/process.rs does, so that no other test takes it."""
    for port in random.SystemRandom().sample(range(10_000, 32_000), 100):
        with suppress(OSError), ExitStack() as claim:
            claim.enter_context(socket.socket(type=socket.SOCK_DGRAM)).bind(("127.0.0.1", port))
            socket.create_server(("127.0.0.1", port)).close()
            atexit.register(claim.pop_all().close)
            return f"127.0.0.1:{port}"
    raise AssertionError("no free port on 127.0.0.1")


def start(test: unittest.TestCase, command: list[Any], **options: Any) -> subprocess.Popen[bytes]:
    """The process ends with the test."""
    process = subprocess.Popen([str(word) for word in command], **options)
    test.addCleanup(process.communicate)
    test.addCleanup(process.kill)
    return process


@cache
def model_with_tools() -> Path:
    """The test model with Qwen3's chat template. Its own leaves tools out."""
    folder = Path(tempfile.mkdtemp())
    atexit.register(shutil.rmtree, folder)
    shutil.copytree(MODEL_FILES, folder, dirs_exist_ok=True)
    qwen = json.loads((REPOSITORY / "testdata/vllm/prompts/qwen3/tokenizer_config.json").read_text())
    (folder / "chat_template.jinja").write_text(qwen["chat_template"])
    return folder


def simulator(
    count: int = 1, speed: float = 0, ranks: int = 1, events: bool = True, kv_tokens: int = 80_000
) -> list[object]:
    """The command for engines that publish events."""
    command: list[object] = [ENGINE_SIM, "--engines", count, "--listen", "127.0.0.1:0", "--like", "v0.32"]
    command += ["--model", MODEL, "--ranks", ranks]
    command += ["--tokenizer", model_with_tools() / "tokenizer.json", "--block-size", 16, "--kv-tokens", kv_tokens]
    command += ["--events", "bind=127.0.0.1:0", "--replay", "127.0.0.1:0", "--no-topic"] if events else []
    return [*command, "--speed", speed]


def start_engines(
    test: unittest.TestCase, count: int, speed: float = 0, ranks: int = 1, *, events: bool = True, metrics: bool = True
) -> list[str]:
    """Their addresses."""
    command = simulator(count, speed, ranks, events) + ([] if metrics else ["--disable-log-stats"])
    output = start(test, command, stdout=subprocess.PIPE).stdout
    assert output
    return [json.loads(output.readline())["http"] for _ in range(count)]


class Atlas:
    """`kvatlas gateway`. Without endpoints its pool is what callers name."""

    def __init__(self, test: unittest.TestCase, *endpoints: str, flags: Sequence[str] = ()) -> None:
        http, listen = free_address(), free_address()
        self.url, self.gateway = f"http://{http}", f"http://{listen}"
        command = [KVATLAS, "gateway", "--http", http, "--listen", listen, "--grpc", "127.0.0.1:0"]
        command += ["--bind", "tcp://127.0.0.1:0", "--model", f"{MODEL}={model_with_tools()}", *flags]
        command += [word for endpoint in endpoints or ["candidates"] for word in ("--endpoint", endpoint)]
        folder = tempfile.TemporaryDirectory()  # For the prompts that a gateway keeps across restarts.
        test.addCleanup(folder.cleanup)
        self.process = start(test, command, env={"TMPDIR": folder.name, "KVATLAS__TELEMETRY__LOG_LEVEL": "error"})
        wait_for("the start of kvatlas", lambda: call(f"{self.gateway}/health" if endpoints else f"{self.url}/v1/pool"))

    def load(self) -> dict[str, int]:
        """Requests in flight, of the engines that have any."""
        endpoints = call(f"{self.url}/v1/pool")["endpoints"]
        return {each["address"]: each["requests"] for each in endpoints if each["requests"]}

    def decisions(self, request_id: str = "") -> Any:
        """Those whose request has ended, the newest first."""
        query = f"request_id={request_id}" if request_id else "limit=1000"
        return [each for each in call(f"{self.url}/v1/decisions?{query}")["decisions"] if each.get("result")]

    def wait_for_events(self, engine: str) -> None:
        def is_followed() -> bool:
            endpoints = call(f"{self.url}/v1/endpoints")["endpoints"]
            return any(each["address"] == engine and each["trust"] == "exact" for each in endpoints)

        wait_for(f"the events of {engine}", is_followed, 30)

    def wait_until_idle(self) -> None:
        """Shorter than the lifetime of any plugin's tickets."""
        wait_for("the end of all requests in flight", lambda: not self.load(), 30)


def start_index(test: unittest.TestCase, engines: Sequence[str]) -> str:
    """The URL of `kvatlas standalone`."""
    http = free_address()
    command = [KVATLAS, "standalone", "--http", http, "--grpc", "127.0.0.1:0", "--bind", "tcp://127.0.0.1:0"]
    command += ["--model", f"{MODEL}={model_with_tools()}"]
    command += [word for engine in engines for word in ("--endpoint", engine)]
    start(test, command, env={"KVATLAS__TELEMETRY__LOG_LEVEL": "error"})

    wait_for("the tokenizer", lambda: call(f"http://{http}/v1/score", {"model": MODEL, "text": "Hi"}))
    return f"http://{http}"


def code_block(guide: str, beginning: str) -> str:
    """The block of code in an integration guide that has this beginning."""
    page = REPOSITORY / "docs/guides/integrations" / guide
    blocks = [textwrap.dedent(fenced.partition("\n")[2]) for fenced in page.read_text().split("```")[1::2]]

    matching = [block for block in blocks if block.startswith(beginning)]
    assert len(matching) == 1, f"{page} has {len(matching)} blocks that begin with {beginning!r}; expected one"
    return matching[0]


def example(guide: str, beginning: str, atlas: Atlas, engines: Sequence[str] = ()) -> str:
    """A `code_block` with the addresses of these processes."""
    code = code_block(guide, beginning).replace("http://127.0.0.1:8090", atlas.url)
    return re.sub(r"10\.0\.0\.(\d):8000", lambda address: engines[int(address[1]) - 1], code)
