"""Tests the manual's clients, while scorers come or refuse, roles restart, and a scorer or a cluster is lost."""

import argparse
import importlib.util
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections import Counter
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

from loadtest.suites.clients.go_failover import fail_over_in_go
from loadtest.suites.clients.guide import build_programs
from loadtest.suites.clients.name_server import NameServer
from loadtest.suites.clients.replicated import (
    GATEWAYS,
    GRPC_PORT,
    MODEL,
    PROMPT,
    ROOT,
    SCORERS,
    Deployment,
    Failure,
    Process,
    answers_of,
    cache_prompt,
    wait_until,
    wait_until_ready,
)

PARTS = ["restarts", "refusals", "go", "lost-scorer", "fleet"]
NODE_FOLDER = ROOT / "target/clients"
NODE_PACKAGES = ["@grpc/grpc-js@1.14", "@grpc/proto-loader@0.8"]
CONNECTION_AGE_SECONDS = 60
# Between two restarts. Clients wait a moment before they connect again to an address that has refused them.
SETTLING_SECONDS = 5


@dataclass
class Client:
    name: str
    process: Process
    # Only this client learns of that scorer, so the scorer's metrics show when the client uses it.
    added_scorer: str

    def outcomes(self, kind: str) -> Counter[str]:
        return Counter(re.findall(f"^call {kind}: (.*)\n", self.process.log.read_text(), re.MULTILINE))

    def expect_only(self, kind: str, expected: object) -> None:
        """Waits for one more call first, so that a client that hangs does not pass."""
        before = self.outcomes(kind)
        if set(before) <= {str(expected)}:
            wait_until(f"a {kind} of {self.name}", lambda: self.outcomes(kind) != before)

        outcomes = self.outcomes(kind)
        if set(outcomes) != {str(expected)}:
            raise Failure(f"{kind} of {self.name} gave {dict(outcomes)}, and not only {expected}")
        print(f"{self.name}: {outcomes.total()} times {kind}, all right", flush=True)


def start_clients(names: NameServer, folder: Path, cleanup: ExitStack) -> list[Client]:
    # Without its alternative resolver, grpc-js ignores the DNS server in a target.
    variables = {"NODE_PATH": str(NODE_FOLDER / "node_modules"), "GRPC_NODE_USE_ALTERNATIVE_RESOLVER": "true"}
    names.addresses["pickers.test"] = GATEWAYS

    clients = []
    for name, program, script, added_scorer in [
        ("python", sys.executable, "client.py", "127.0.4.3"),
        ("node", "node", "client.mjs", "127.0.4.4"),
    ]:
        names.addresses[f"{name}.test"] = SCORERS
        targets = [names.target(f"{name}.test", GRPC_PORT), names.target("pickers.test", GRPC_PORT)]
        command = [program, str(Path(__file__).resolve().with_name(script)), *targets, MODEL, PROMPT]
        clients.append(Client(name, Process(command, folder / f"{name}.log", cleanup, **variables), added_scorer))

    wait_until("the clients' first calls", lambda: all(client.outcomes("ScoreStream") for client in clients))
    return clients


def add_scorers(deployment: Deployment, names: NameServer, clients: list[Client]) -> None:
    """The connections are new, so this is the longest wait. Returns when all of them have passed their age."""
    began = time.monotonic()
    for client in clients:
        deployment.start_scorer(client.added_scorer)
        names.addresses[f"{client.name}.test"] = [*SCORERS, client.added_scorer]

    used: set[str] = set()

    def are_all_used() -> bool:
        for client in clients:
            if client.name not in used and answers_of(client.added_scorer) > 0:
                used.add(client.name)
                print(f"{client.name}: uses the added scorer after {time.monotonic() - began:.0f} s", flush=True)
        return len(used) == len(clients)

    wait_until("calls at the added scorers", are_all_used)
    time.sleep(max(0, began + CONNECTION_AGE_SECONDS + SETTLING_SECONDS - time.monotonic()))


def install_node_packages() -> None:
    if not (NODE_FOLDER / "node_modules").is_dir():
        subprocess.run(["npm", "install", "--silent", "--prefix", str(NODE_FOLDER), *NODE_PACKAGES], check=True)


def restart_roles(kvatlas: Path, simulator: Path, folder: Path, cleanup: ExitStack) -> None:
    install_node_packages()

    deployment = Deployment(kvatlas, folder, cleanup)
    deployment.start(simulator)
    cached_tokens = cache_prompt()
    names = NameServer()
    clients = start_clients(names, folder, cleanup)

    add_scorers(deployment, names, clients)
    for client in clients:
        client.expect_only("ScoreStream", cached_tokens)

    for host, process in deployment.by_host.items():
        process.restart()
        wait_until_ready(host)
        print(f"restarted {process.log.stem}", flush=True)
        time.sleep(SETTLING_SECONDS)

    for client in clients:
        client.expect_only("Score", cached_tokens)
        client.expect_only("Pick", "ok")


def refuse_calls() -> None:
    install_node_packages()

    command = [sys.executable, "-m", f"{__package__}.refusals"]
    if subprocess.run(command, env={**os.environ, "NODE_PATH": str(NODE_FOLDER / "node_modules")}).returncode:
        raise Failure("the part refusals has not passed")


def lose_scorer(kvatlas: Path, simulator: Path, folder: Path) -> None:
    if missing := [tool for tool in ("unshare", "ip", "nft", "openssl") if not shutil.which(tool)]:
        raise Failure(f"{', '.join(missing)} must be on the path")
    build_programs(folder)

    script = [sys.executable, "-m", f"{__package__}.lost_scorer"]
    if subprocess.run(["unshare", "--map-root-user", "--net", *script, kvatlas, simulator, folder]).returncode:
        raise Failure("the part lost-scorer has not passed")


def lose_cluster(kvatlas: Path, simulator: Path, folder: Path) -> None:
    path = f"{ROOT}/proto/python:{ROOT}/proto/python/examples"
    variables = {"KVATLAS": str(kvatlas), "KVATLAS_ENGINE_SIM": str(simulator), "PYTHONPATH": path}
    command = [sys.executable, "-m", f"{__package__}.fleet", str(folder)]
    if subprocess.run(command, env={**os.environ, **variables}).returncode:
        raise Failure("the part fleet has not passed")


def new_folder(path: Path) -> Path:
    path.mkdir()
    return path


def main() -> int:
    built = ROOT / "target/debug"
    parser = argparse.ArgumentParser(prog="python -m loadtest.suites.clients", description=__doc__)
    parser.add_argument("--kvatlas", type=Path, default=built / "kvatlas", help="default: %(default)s")
    parser.add_argument("--simulator", type=Path, default=built / "loadtest-engine-sim", help="default: %(default)s")
    parser.add_argument("--only", choices=PARTS, help="default: all parts")
    arguments = parser.parse_args()

    for program in (arguments.kvatlas, arguments.simulator):
        if not program.is_file() and arguments.only != "refusals":
            parser.error(f"{program} is missing; run cargo build -p kvatlas -p loadtest-engines")
    if not importlib.util.find_spec("grpc_tools") or not shutil.which("npm"):
        parser.error("grpcio-tools or npm is missing; run ./test.sh --prepare, and use target/peers/bin/python")

    kvatlas = arguments.kvatlas.resolve()
    simulator = arguments.simulator.resolve()
    folder = Path(tempfile.mkdtemp(prefix="kvatlas-clients-"))
    try:
        if arguments.only in (None, "restarts"):
            with ExitStack() as cleanup:
                restart_roles(kvatlas, simulator, folder, cleanup)
        if arguments.only in (None, "refusals"):
            refuse_calls()
        if arguments.only in (None, "go"):
            with ExitStack() as cleanup:
                fail_over_in_go(kvatlas, simulator, new_folder(folder / "go"), cleanup)
        if arguments.only in (None, "lost-scorer"):
            lose_scorer(kvatlas, simulator, new_folder(folder / "lost-scorer"))
        if arguments.only in (None, "fleet"):
            lose_cluster(kvatlas, simulator, folder)
    except Failure as failure:
        print(f"FAILED: {failure}. The logs are in {folder}")
        return 1

    shutil.rmtree(folder)
    print("ok")
    return 0


if __name__ == "__main__":
    sys.exit(main())
