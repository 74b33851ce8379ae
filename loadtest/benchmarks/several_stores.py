"""One model's engines over several stores and one scorer: all are indexed, and a lost store harms no other.

Each engine has a connection of its own to its store's ingestor. Needs only Python's own library.
"""

import argparse
import json
import random
import resource
import shutil
import signal
import socket
import struct
import sys
import tempfile
import time
from collections import Counter
from ipaddress import IPv4Address
from pathlib import Path
from urllib.parse import quote

from loadtest.harness.deployment import Deployment
from loadtest.harness.install import REPOSITORY
from loadtest.harness.light_engine import BLOCK_TOKENS, CACHE_BLOCKS, HANDSHAKE, MODEL, LightEngine, message_pack
from loadtest.harness.processes import Failure, Server, ask, start_all
from loadtest.harness.resources import cpu_seconds, memory_bytes

SCORER_HOST = "127.17.0.1"
FIRST_ENGINE = IPv4Address("127.18.0.1")
SYSTEM_PROMPT = list(range(CACHE_BLOCKS // 2 * BLOCK_TOKENS))
# A step that is not right after this time has failed.
STEP_SECONDS = 300
# Each step looks up the last prompts of so many engines.
PROMPTS = 200


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("--kvatlas", type=Path, default=REPOSITORY / "target/release/kvatlas", help="the program")
    parser.add_argument("--engines", type=int, default=10_000, help=f"each caches {CACHE_BLOCKS} blocks")
    parser.add_argument("--stores", type=int, default=4, help="at least 2, with at most 4,096 engines each")
    parser.add_argument("--backend", choices=["raft", "redis"], default="raft", help="redis needs redis-server")
    parser.add_argument("--nodes", type=int, default=3, help="of each Raft store")
    return parser.parse_args()


class Store:
    """Raft nodes or a Redis server, and an ingestor."""

    def __init__(self, number: int, args: argparse.Namespace, folder: Path) -> None:
        self.name = f"part-{number}"
        hosts = [f"127.17.{number}.{node + 1}" for node in range(args.nodes)]
        self.host = hosts[0]
        folder /= self.name

        addresses = [f"{host}:7400" for host in hosts]
        source: dict[str, object] = {"backend": args.backend, "addresses": addresses}
        if args.backend == "redis":
            source |= {"addresses": [], "redis": {"urls": [f"redis://{self.host}:7400"]}}
        self.entry = {"cluster": self.name, **source}

        settings = {f"store.{key}": value for key, value in source.items()}
        settings |= {"cluster": self.name, "store.peers": dict(enumerate(addresses, start=1))}
        processes = deployment(args, folder, settings)
        self.ingestor = processes.server("ingestor", 1, f"{self.host}:7501", [f"--bind=tcp://{self.host}:5557"])

        self.nodes: list[Server] = []
        if args.backend == "redis":
            flags = ["--bind", self.host, "--port", "7400", "--dir", str(folder)]
            command = ["redis-server", *flags, "--appendonly", "yes", "--appendfsync", "always"]
            self.nodes.append(Server("redis", folder, addresses[0], "/", command, {}))
        else:
            for node, host in enumerate(hosts, start=1):
                flags = [f"--node-id={node}", f"--listen={host}:7400", f"--data={folder}/store-{node}/data"]
                self.nodes.append(processes.server("store", node, f"{host}:7401", flags))

    def start(self) -> None:
        for node in self.nodes:
            node.start()
        start_all([self.ingestor])


def deployment(args: argparse.Namespace, folder: Path, settings: dict[str, object]) -> Deployment:
    common = {"epp.scorers": [f"{SCORER_HOST}:50051"], "telemetry.log_level": "warn"}
    return Deployment(args.kvatlas.resolve(), folder, common | settings, {"HF_HUB_OFFLINE": "1"})


class ConnectingEngine(LightEngine):
    """Connects to its ingestor, and serves nothing."""

    def __init__(self, number: int, store: Store) -> None:
        super().__init__(str(FIRST_ENGINE + number))
        self.store = store
        self.prompt: list[int] = []
        self._number = number
        self._socket = socket.create_connection((store.host, 5557), STEP_SECONDS, (self._host, 0))
        self._socket.sendall(HANDSHAKE)

    def serve_new_prompt(self) -> None:
        """The prompt fills the cache, and so evicts the last one but for the system prompt."""
        self.prompt = [*SYSTEM_PROMPT, self._number, self._sequence, *SYSTEM_PROMPT[1:]]
        self.complete(MODEL, self.prompt)

    def state(self) -> tuple[str, int, int]:
        """The address, the next sequence number and the cached blocks."""
        return self.address, self._sequence, len(self._cache)

    def _publish(self, events: object) -> None:
        topic = f"kv@{self.address}@{MODEL}".encode()
        payload = message_pack([time.time(), events, 0])
        lengths = struct.pack(">BBQBQ", 1, 8, self._sequence, 2, len(payload))
        self._socket.sendall(bytes([1, len(topic)]) + topic + lengths + payload)
        self._sequence += 1


class Fleet:
    def __init__(self, args: argparse.Namespace, folder: Path) -> None:
        self._engines: list[ConnectingEngine] = []
        self._stores = [Store(number + 1, args, folder) for number in range(args.stores)]

        processes = deployment(args, folder, {"scorer.stores": [store.entry for store in self._stores]})
        self._scorer = processes.server("scorer", 1, f"{SCORER_HOST}:8090", [f"--grpc={SCORER_HOST}:50051"])
        self.servers = [self._scorer, *(it for store in self._stores for it in [store.ingestor, *store.nodes])]

    def run(self, engines: int) -> None:
        for store in self._stores:
            store.start()
        start_all([self._scorer])
        self._engines = [ConnectingEngine(at, self._stores[at % len(self._stores)]) for at in range(engines)]

        self._serve_new_prompts()
        self._check("all stores are up", None, None)
        if pid := self._scorer.pid():
            print(f"  the scorer: {memory_bytes(pid) >> 20} MiB, {cpu_seconds(pid):.0f} CPU seconds")

        lost = self._stores[0]
        for node in lost.nodes:
            node.stop()
        self._serve_new_prompts()
        self._check(f"{lost.name} is down", lost, "suspect")

        self._scorer.stop()
        start_all([self._scorer])
        self._check(f"a new scorer starts without {lost.name}", lost, None)

        lost.start()
        self._check(f"{lost.name} is back", None, None)

    def _serve_new_prompts(self) -> None:
        for engine in self._engines:
            engine.serve_new_prompt()

    def _check(self, step: str, lost: Store | None, lost_trust: str | None) -> None:
        """Without `lost_trust`, the lost store's engines must not be listed."""
        began = time.monotonic()
        followed = [engine for engine in self._engines if engine.store is not lost]
        exact = Counter((engine.store.name, "exact") for engine in followed)
        expected = exact.copy()
        if lost and lost_trust:
            expected[lost.name, lost_trust] = len(self._engines) - len(followed)

        def wait(what: str) -> None:
            if time.monotonic() - began > STEP_SECONDS:
                raise Failure(f"{step}: {what}")
            time.sleep(1)

        while (trust := self._trust()) != expected:
            if lost_trust and exact - trust:
                raise Failure(f"{step}: engines of other stores are not exact: {trust}")
            wait(f"the system prompt's holders are {trust}, expected {expected}")
        print(f"{step}: after {time.monotonic() - began:.0f} s, {json.dumps(sorted(trust.items()))}", flush=True)

        while behind := {engine.state() for engine in followed} - self._listed_states():
            wait(f"{len(behind)} engines are not listed as they are, such as {min(behind)}")

        sample = random.Random(step).sample(followed, min(PROMPTS, len(followed)))
        for engine in sample:
            self._look_up(engine)

        entries = ask(self._scorer.address, "/v1/stats")["memberships"]
        if entries != expected.total() * CACHE_BLOCKS:
            raise Failure(f"{step}: {entries} index entries for {expected.total()} engines")
        subjects = [finding["subject"] for finding in ask(self._scorer.address, "/v1/findings")["findings"]]
        print(f"  {entries} entries; {len(sample)} prompts lead to their engines; findings: {subjects[:10]}")

    def _trust(self) -> Counter[tuple[str, str]]:
        if not ask(self._scorer.address, "/v1/stats")["publishers"]:
            return Counter()
        rows = ask(self._scorer.address, "/v1/score", {"model": MODEL, "tokens": SYSTEM_PROMPT})["endpoints"]
        return Counter((row["cluster"], row["trust"]) for row in rows)

    def _listed_states(self) -> set[tuple[str, int, int]]:
        states: set[tuple[str, int, int]] = set()
        token = ""
        while True:
            page = ask(self._scorer.address, f"/v1/endpoints?page_token={quote(token)}")
            states.update((row["address"], row["next_sequence"], row["blocks"]["gpu"]) for row in page["endpoints"])
            if not (token := page.get("next_page_token", "")):
                return states

    def _look_up(self, engine: ConnectingEngine) -> None:
        query = {"model": MODEL, "tokens": engine.prompt, "best_holders": 1}
        [row] = ask(self._scorer.address, "/v1/score", query)["endpoints"]
        expected = (engine.address, CACHE_BLOCKS * BLOCK_TOKENS, "exact")
        if (row["address"], row["reusable_tokens"], row["trust"]) != expected:
            raise Failure(f"a prompt's best holder is {row}, expected {expected}")


def main() -> None:
    args = arguments()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    _, open_files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (open_files_max, open_files_max))

    folder = Path(tempfile.mkdtemp(prefix="kvatlas-stores-"))
    fleet = Fleet(args, folder)
    try:
        fleet.run(args.engines)
    except (Failure, OSError) as failure:
        sys.exit(f"NOT RIGHT: {failure}\nThe logs are in {folder}")
    finally:
        for server in fleet.servers:
            server.stop()

    print("Every step is right")
    shutil.rmtree(folder)


if __name__ == "__main__":
    main()
