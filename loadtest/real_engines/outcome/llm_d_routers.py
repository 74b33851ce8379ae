"""llm-d's processes for one run: endpoint pickers behind Envoy, and the servers that its precise index needs."""

import asyncio
import re
import subprocess
import sys
from itertools import count
from pathlib import Path

from aiohttp import ClientSession

from loadtest.harness.processes import Server, call
from loadtest.real_engines.outcome.callers import send_over_http
from loadtest.real_engines.outcome.clients import Chat
from loadtest.real_engines.outcome.gateways import start_servers, wait_until
from loadtest.real_engines.outcome.llm_d_config import (
    LOAD_DATABASE,
    PRECISE_CALLERS,
    REDIS,
    RENDERER,
    scrape_interval_ms,
)
from loadtest.real_engines.outcome.proxies import Proxy, is_listening, start_envoy
from loadtest.real_engines.outcome.results import Run

FAILED_CALLS = r'llm_d_epp_token_producer_render_failures_total|llm_d_epp_kvatlas_calls_total\{(?!.*code="OK")'
EVENT_MATCHES = r'llm_d_epp_kvatlas_requests_total\{.*source="events"'


class Router:
    """An Envoy, which starts at once, and its endpoint picker."""

    def __init__(self, run: Run, number: int, configuration: Path, session: ClientSession) -> None:
        self.requests = 0
        self.open_requests = 0
        self._session = session
        # As of the last `read_metrics`.
        self._metrics = ""

        proxy_port, grpc_port, health_port, metrics_port = (9000 + 10 * number + offset for offset in range(4))
        self._grpc = f"127.0.0.1:{grpc_port}"
        certificates = run.folder / f"certificates-{number}"
        write_certificate(certificates)

        command = [
            str(run.schedulers.llm_d),
            f"--config-file={configuration}",
            f"--grpc-port={grpc_port}",
            f"--grpc-health-port={health_port}",
            f"--metrics-port={metrics_port}",
            f"--cert-path={certificates}",
            "--pool-name=outcome",
            "--pool-namespace=default",
            "--tracing=false",
            f"--allow-experimental-plugins={run.cell.shares_load}",
            f"--refresh-metrics-interval={scrape_interval_ms(run)}ms",
            # The default, on the run's clock.
            f"--metrics-staleness-threshold={2 * run.slowdown}s",
        ]
        self.picker = server(run, f"llm-d-{number}", f"127.0.0.1:{metrics_port}", "/metrics", command)
        self.envoy = start_envoy(run, number, f"127.0.0.1:{proxy_port}", self._grpc)

    async def start(self) -> None:
        await start_servers([self.picker])
        await wait_until(f"a listener on {self._grpc}", lambda: is_listening(self._grpc))
        await self.envoy.wait_until_listening()

    async def send(self, chat: Chat) -> float:
        self.open_requests += 1
        try:
            response = await send_over_http(self._session, self.envoy.address, chat, {})
        finally:
            self.open_requests -= 1
        return response.first_token_at

    async def read_metrics(self) -> None:
        """Keeps the last ones of a picker that has ended."""
        if self.picker.pid():
            _, self._metrics = await asyncio.to_thread(call, self.picker.address, "/metrics")
            (self.picker.folder / f"{self.picker.name}-metrics.txt").write_text(self._metrics)

    def metric(self, pattern: str) -> float:
        """The sum of the series that begin with the pattern."""
        return sum(float(line.split()[-1]) for line in self._metrics.splitlines() if re.match(pattern, line))

    def stop(self) -> None:
        self.picker.stop()
        self.envoy.stop()


class InTurn:
    """A load balancer without session affinity. `routers` changes when one starts or ends."""

    def __init__(self, routers: list[Router]) -> None:
        self.routers = routers
        self._numbers = count()

    async def send(self, chat: Chat) -> float:
        router = self.routers[next(self._numbers) % len(self.routers)]
        router.requests += 1
        return await router.send(chat)


def write_certificate(folder: Path) -> None:
    """Without one, llm-d generates an RSA key of 4,096 bits, which can delay its start by over ten seconds."""
    folder.mkdir()
    key = "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout tls.key"
    command = f"openssl req -x509 {key} -subj /CN=llm-d -out tls.crt"
    with (folder / "openssl.log").open("w") as log:
        subprocess.run(command.split(), cwd=folder, check=True, stderr=log)


def renderers(run: Run) -> list[Server]:
    command = [sys.executable, "-m", f"{__package__}.renderer", RENDERER.split(":")[1]]
    return [server(run, "renderer", RENDERER, "/health", command)] if run.routing in PRECISE_CALLERS else []


def start_redis(run: Run) -> Proxy:
    host, port = REDIS.split(":")
    command = ["redis-server", "--bind", host, "--port", port, "--save", "", "--dir", str(run.folder)]
    return Proxy(command, REDIS, run.folder / "redis.log")


def count_sharing_routers() -> int:
    """Each engine has a hash, with a field for each router that has lately published its load."""

    def redis(*command: str) -> str:
        return subprocess.check_output(["redis-cli", "-u", f"redis://{REDIS}/{LOAD_DATABASE}", *command], text=True)

    return int(redis("hlen", redis("randomkey").strip()))


def server(run: Run, name: str, address: str, ready_path: str, command: list[str]) -> Server:
    return Server(name, run.folder, address, ready_path, command, {"TMPDIR": str(run.folder)}, has_own_session=False)
