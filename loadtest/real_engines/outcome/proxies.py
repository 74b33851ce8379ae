"""Reverse proxies that call KVAtlas: Envoy, the Go example, and the scheduler of `--scheduler`."""

import os
import shlex
import signal
import socket
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

from loadtest.harness.install import Installation
from loadtest.harness.processes import Failure, FreePorts
from loadtest.real_engines.outcome.callers import Pool
from loadtest.real_engines.outcome.gateways import Gateways, wait_until
from loadtest.real_engines.outcome.results import Run
from loadtest.real_engines.outcome.sources import envoy_configuration
from loadtest.real_engines.releases.play_layout import MODEL

# As the guide's configuration has them.
GUIDE_LISTENER = "127.0.0.1:10000"
GUIDE_PICKER = "127.0.0.1:9002"


class Proxy:
    """A process group, because a command such as `go run` has children."""

    def __init__(self, command: list[str], address: str, log: Path) -> None:
        self.address = address
        self.log = log

        # The suite's own PYTHONPATH has vLLM's packages.
        environment = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
        with log.open("wb") as output:
            self._process = subprocess.Popen(
                command, env=environment, stdin=subprocess.DEVNULL, stdout=output, stderr=output, process_group=0
            )

    def pid(self) -> int | None:
        return self._process.pid if self._process.poll() is None else None

    async def wait_until_listening(self) -> None:
        await wait_until(f"a listener on {self.address}. The log is {self.log}", self._is_listening)

    def stop(self) -> None:
        with suppress(ProcessLookupError):
            os.killpg(self._process.pid, signal.SIGKILL)
        self._process.wait()

    def _is_listening(self) -> bool:
        if self._process.poll() is not None:
            raise Failure(f"the proxy has ended. Its log is {self.log}")

        return is_listening(self.address)


def is_listening(address: str) -> bool:
    host, port = address.split(":")
    with socket.socket() as probe:
        return probe.connect_ex((host, int(port))) == 0


def start_envoy(run: Run, number: int, address: str, picker: str) -> Proxy:
    configuration = envoy_configuration()
    for documented, used in [(GUIDE_LISTENER, address), (GUIDE_PICKER, picker)]:
        if socket_address(documented) not in configuration:
            raise Failure(f"the guide's configuration of Envoy lacks `{socket_address(documented)}`")
        configuration = configuration.replace(socket_address(documented), socket_address(used))

    file = run.folder / f"envoy-{number}.yaml"
    file.write_text(configuration)
    envoy = Installation(Path(sys.prefix).parent).envoy
    command = [str(envoy), "--disable-hot-restart", "--concurrency", "1", "-c", str(file)]
    return Proxy(command, address, file.with_suffix(".log"))


def socket_address(address: str) -> str:
    host, port = address.split(":")
    return f"{{address: {host}, port_value: {port}}}"


def start_go_example(run: Run, number: int, gateways: Gateways, pool: Pool) -> Proxy:
    address = gateways.ports.take()
    flags = [f"-listen={address}", f"-scorers={gateways.grpc}", "-insecure", f"-timeout={500 * run.slowdown}ms"]
    command = [str(run.schedulers.go_example), *flags, *pool.rank_names]
    return Proxy(command, address, run.folder / f"go-example-{number}.log")


def start_scheduler(run: Run, number: int, gateways: Gateways, pool: Pool) -> Proxy:
    address = FreePorts().take()
    values = {
        "port": address.split(":")[1],
        "grpc": gateways.grpc,
        "http": gateways.url,
        "model": MODEL,
        "engines": " ".join(pool.rank_names),
        "slowdown": str(run.slowdown),
    }

    command = run.schedulers.command
    for name, value in values.items():
        command = command.replace(f"{{{name}}}", value)
    return Proxy(shlex.split(command), address, run.folder / f"scheduler-{number}.log")
