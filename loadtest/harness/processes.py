"""Servers as process groups that can outlive the suite, and plain HTTP."""

import json
import os
import signal
import socket
import ssl
import subprocess
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from http.client import IncompleteRead
from pathlib import Path
from typing import Any

# Python engines take minutes to start on a busy machine.
START_SECONDS = 900
# A suite with TLS adds its certificate authority.
TLS = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
WITHOUT_PROXY = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=TLS))


class Failure(Exception):
    """A scenario cannot go on."""


def call(
    address: str,
    path: str,
    body: object = None,
    timeout: float = 120,
    key: str | None = None,
    headers: Mapping[str, str] = {},
) -> tuple[int, str]:
    """GET, or POST if there is a body. The address may begin with `https://`.

    The status is 0 if there was no answer, or it broke off.
    """
    data = None if body is None else json.dumps(body).encode()
    url = f"{address}{path}" if "://" in address else f"http://{address}{path}"
    request = urllib.request.Request(url, data, {"content-type": "application/json", **headers})
    if key:
        request.add_header("authorization", f"Bearer {key}")
    try:
        with WITHOUT_PROXY.open(request, timeout=timeout) as response:
            return response.status, response.read().decode()
    except urllib.error.HTTPError as refusal:
        return refusal.code, refusal.read().decode()
    except IncompleteRead as broken:
        return 0, broken.partial.decode(errors="replace")
    except OSError as error:
        return 0, str(error)


def ask(address: str, path: str, body: object = None, key: str | None = None, headers: Mapping[str, str] = {}) -> Any:
    """The JSON of an answer that must have status 200. None if the answer is not JSON."""
    status, text = call(address, path, body, key=key, headers=headers)
    if status != 200:
        raise Failure(f"{address}{path} answered {status}: {text[:300]}")
    try:
        return json.loads(text)
    except ValueError:
        return None


def wait_for[T](what: str, find: Callable[[], T | None], seconds: float = 60, pause: float = 0.2) -> T:
    deadline = time.monotonic() + seconds
    while not (found := find()):
        if time.monotonic() > deadline:
            raise Failure(f"{what}: not within {seconds} s")
        time.sleep(pause)
    return found


class FreePorts:
    """Addresses on loopback that nothing listens on. None is given twice."""

    def __init__(self, host: str = "127.0.0.1") -> None:
        self._host = host
        self._given: set[str] = set()

    def take(self) -> str:
        while True:
            with socket.create_server((self._host, 0)) as probe:
                address = f"{self._host}:{probe.getsockname()[1]}"
            if address not in self._given:
                self._given.add(address)
                return address


@dataclass
class Server:
    """A file in `folder` names the process, so that a later run of the suite finds it."""

    name: str
    folder: Path
    address: str
    ready_path: str
    command: list[str]
    environment: Mapping[str, str]
    # Otherwise the server must be one process. It then shares the suite's CPU priority and job control.
    has_own_session: bool = True

    @property
    def log(self) -> Path:
        return self.folder / f"{self.name}.log"

    def start(self) -> None:
        """Does nothing if the server runs."""
        if self.pid():
            return
        if call(self.address, self.ready_path, timeout=5)[0]:
            raise Failure(f"{self.name} needs {self.address}, where another server answers. Stop that server.")
        self.folder.mkdir(parents=True, exist_ok=True)
        # Without byte code every start of an engine compiles thousands of modules.
        environment = {**os.environ, "PYTHONDONTWRITEBYTECODE": "", **self.environment}
        with self.log.open("ab") as log:
            process = subprocess.Popen(
                self.command,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=self.has_own_session,
            )
        self._pid_file.write_text(f"{process.pid} {started_at(process.pid)}")

    def wait_until_ready(self) -> None:
        def is_ready() -> bool:
            if not self.pid():
                raise Failure(f"{self.name} has ended. Its log is {self.log}")
            return self.is_ready()

        wait_for(f"the start of {self.name}", is_ready, START_SECONDS, pause=0.5)

    def is_ready(self) -> bool:
        return call(self.address, self.ready_path, timeout=30)[0] == 200

    def signal(self, number: int, *, first_process_only: bool = False) -> None:
        if pid := self.pid():
            (os.killpg if self.has_own_session and not first_process_only else os.kill)(pid, number)

    def stop(self) -> None:
        """Kills the server with all its processes."""
        if self.pid():
            with suppress(ProcessLookupError):
                self.signal(signal.SIGKILL)
            wait_for(f"the end of {self.name}", lambda: not self.pid())
        self._pid_file.unlink(missing_ok=True)

    @property
    def _pid_file(self) -> Path:
        return self.folder / f"{self.name}.pid"

    def pid(self) -> int | None:
        if not self._pid_file.exists():
            return None
        pid, started = self._pid_file.read_text().split()
        return int(pid) if started_at(int(pid)) == started else None


def start_all(servers: list[Server]) -> None:
    """Starts the servers side by side, and waits until all are ready."""
    for server in servers:
        server.start()
    for server in servers:
        server.wait_until_ready()


def started_at(pid: int) -> str | None:
    """Tells a process from a later one with the same id. None if the process has ended."""
    try:
        state, *fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    except OSError:
        return None
    return None if state == "Z" else fields[18]
