"""The nine processes of the guide to high availability, on three loopback addresses."""

import json
from collections.abc import Mapping, Sequence
from pathlib import Path

from loadtest.harness.processes import Server

HOSTS = ("127.0.0.1", "127.0.0.2", "127.0.0.3")
SCORERS = [f"{host}:8090" for host in HOSTS[:2]]
SCORERS_GRPC = [f"{host}:50051" for host in HOSTS[:2]]
SGL_ROUTER_PORTS = [f"{host}:50052" for host in HOSTS[:2]]
# Envoy may have port 8080.
GATEWAYS = [f"{host}:8081" for host in HOSTS[:2]]
PICKERS = [f"{host}:8091" for host in HOSTS[:2]]
NODES = [f"{host}:7400" for host in HOSTS]
RAFT = {
    "store.backend": "raft",
    "store.addresses": NODES,
    "store.peers": dict(enumerate(NODES, start=1)),
    "store.bootstrap": True,
}


class Deployment:
    """Each process keeps its files in the folder of its name. `settings` are values of `--set`."""

    def __init__(
        self, kvatlas: Path, folder: Path, settings: Mapping[str, object], environment: Mapping[str, str]
    ) -> None:
        self._kvatlas = kvatlas
        self._folder = folder
        self._environment = environment
        self._settings = {
            **({} if settings.get("store.backend") == "redis" else RAFT),
            "epp.scorers": SCORERS_GRPC,
            # A busy machine then decides as an idle one.
            "epp.scorer_timeout": "10s",
            "epp.serve.decision_timeout": "20s",
            **settings,
        }

    def replicated(self) -> list[Server]:
        """None becomes ready before all store nodes are started."""
        return [*self.store_nodes(), *self.other_roles()]

    def store_nodes(self) -> list[Server]:
        servers = []
        for number, host in enumerate(HOSTS, start=1):
            flags = [f"--node-id={number}", f"--listen={host}:7400", f"--data={self._folder}/store-{number}/data"]
            servers.append(self.server("store", number, f"{host}:7401", flags))
        return servers

    def other_roles(self) -> list[Server]:
        servers = []
        for index, host in enumerate(HOSTS[:2]):
            servers += [
                self.server("ingestor", index + 1, f"{host}:7501", [f"--bind=tcp://{host}:5557"]),
                self.server("scorer", index + 1, SCORERS[index], [f"--grpc={SCORERS_GRPC[index]}"]),
                self.server("gateway", index + 1, PICKERS[index], [f"--listen={GATEWAYS[index]}"]),
            ]
        return servers

    def server(self, role: str, number: int, http: str, flags: Sequence[str]) -> Server:
        name = f"{role}-{number}"
        files = self._folder / name
        files.mkdir(parents=True)

        settings = [f"--set={key}={json.dumps(value)}" for key, value in self._settings.items()]
        command = [str(self._kvatlas), role, f"--http={http}", *flags, *settings]
        address = f"https://{http}" if "access.certificate" in self._settings else http
        return Server(name, self._folder, address, "/readyz", command, {**self._environment, "TMPDIR": str(files)})
