"""KVAtlas with the quickstart's commands, and what it says about itself."""

import json
import os
import re
import shutil
import subprocess
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from loadtest.harness.deployment import SGL_ROUTER_PORTS, Deployment
from loadtest.harness.install import REPOSITORY, Installation
from loadtest.harness.model import MODEL, hub_home, template_with_tools
from loadtest.harness.processes import Failure, Server, ask, start_all, wait_for

CLIENTS = "127.0.0.1:8080"
OPERATORS = "127.0.0.1:8090"
ENTRY_CLIENTS = "127.0.0.2:8081"


class FrontEnd:
    """`kvatlas gateway`, or Envoy with `kvatlas standalone`. Only the engines' addresses are given."""

    def __init__(self, installation: Installation, kvatlas: Path, engines: list[Server], folder: Path) -> None:
        self._installation, self._kvatlas, self._engines, self._folder = installation, kvatlas, engines, folder
        self._servers: list[Server] = []
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir(parents=True)

    def start(self, *, envoy: bool = False, template: str | None = None, engine_flags: Sequence[str] = ()) -> None:
        """`template` replaces the engines' chat template in the copy of the model that KVAtlas finds."""
        home = hub_home(self._installation, "kvatlas", template or template_with_tools())
        environment = {"HF_HOME": str(home), "HF_HUB_OFFLINE": "1", "TMPDIR": str(self._folder)}
        endpoints = [word for engine in self._engines for word in ("--endpoint", engine.address)]
        role = ["standalone", "--health-checking"] if envoy else ["gateway"]
        address, ready_path = (OPERATORS, "/readyz") if envoy else (CLIENTS, "/health")
        command = [str(self._kvatlas), *role, *(engine_flags or endpoints)]
        self._servers = [Server("kvatlas", self._folder, address, ready_path, command, environment)]
        if envoy:
            self._servers.append(self._envoy())
        for server in self._servers:
            server.start()
            server.wait_until_ready()

    def start_entry_cluster(self, peer_key: Path, flags: Sequence[str]) -> None:
        """Starts a gateway without engines at `ENTRY_CLIENTS`. Its peer is the gateway that runs."""
        peers = json.dumps([{"name": "far", "url": f"http://{CLIENTS}", "key_file": str(peer_key)}])
        ports = [f"--listen={ENTRY_CLIENTS}", "--http=127.0.0.2:0", "--grpc=127.0.0.2:0", "--bind=tcp://127.0.0.2:0"]
        command = [str(self._kvatlas), "gateway", *ports, "--set=cluster=entry", f"--set=epp.peers={peers}", *flags]

        files = self._folder / "entry"
        files.mkdir()
        environment = {**self._servers[0].environment, "TMPDIR": str(files)}
        entry = Server("entry", self._folder, ENTRY_CLIENTS, "/health", command, environment)
        self.start_beside([entry])

    def file(self, name: str, text: str) -> Path:
        """Writes a file into the scenario's folder."""
        path = self._folder / name
        path.write_text(text)
        return path

    def start_replicated(self) -> None:
        """Starts the nine processes, and beside them Envoy with a picker. A model has the name of its engine."""
        deployment = self._deployment([{"name": engine.name, "source": MODEL} for engine in self._engines])
        picker = deployment.server("epp", 1, "127.0.0.1:9090", ["--health-checking"])
        self._servers = [*deployment.replicated(), picker, self._envoy()]
        start_all(self._servers)

    def start_index(self, models: list[dict[str, str]]) -> None:
        """Starts the replicated index without gateways."""
        self._servers = self._index(models)
        start_all(self._servers)

    def start_beside(self, servers: list[Server]) -> None:
        """Starts further servers, which end with the front end."""
        self._servers += servers
        start_all(servers)

    def start_for_sgl_router(self) -> dict[str, Server]:
        """Starts the replicated index without gateways, and returns its processes by name."""
        model = {"name": MODEL, "source": MODEL, "server": "sglang", "profile": "engine"}
        servers = {server.name: server for server in self._index([model])}
        for number, address in enumerate(SGL_ROUTER_PORTS, start=1):
            settings = json.dumps({"model": MODEL, "listen": address})
            servers[f"scorer-{number}"].command.append(f"--set=scorer.sgl_router={settings}")

        self._servers = list(servers.values())
        start_all(self._servers)
        return servers

    def start_without_ingestors(self) -> list[Server]:
        """Starts the store and the scorers of the replicated index, and returns its ingestors."""
        self._servers = self._index([{"name": MODEL, "source": MODEL}])
        ingestors = [server for server in self._servers if "ingestor" in server.name]

        start_all([server for server in self._servers if server not in ingestors])
        return ingestors

    def _index(self, models: list[dict[str, str]]) -> list[Server]:
        return [server for server in self._deployment(models).replicated() if "gateway" not in server.name]

    def _deployment(self, models: list[dict[str, str]]) -> Deployment:
        home = hub_home(self._installation, "kvatlas", template_with_tools())
        settings = {
            "epp.endpoints": [engine.address for engine in self._engines],
            # Scrapes are most of what an idle engine costs.
            "epp.scrape.interval": "2s",
            "models": models,
        }
        return Deployment(self._kvatlas, self._folder, settings, {"HF_HOME": str(home), "HF_HUB_OFFLINE": "1"})

    def stop(self) -> None:
        for server in self._servers:
            server.stop()

    def start_with_scheduler(self, scheduler: Callable[[Installation, Path], Server]) -> Server:
        """Starts a standalone without engines, and then the scheduler, which gets the scenario's folder."""
        home = hub_home(self._installation, "kvatlas", template_with_tools())
        environment = {"HF_HOME": str(home), "HF_HUB_OFFLINE": "1", "TMPDIR": str(self._folder)}
        command = [str(self._kvatlas), "standalone", "--private", "--endpoint", "candidates", "--model", MODEL]
        standalone = Server("kvatlas", self._folder, OPERATORS, "/v1/pool", command, environment)

        self._servers = [standalone, scheduler(self._installation, self._folder)]
        for server in self._servers:
            server.start()
            server.wait_until_ready()
        return self._servers[-1]

    def log(self) -> str:
        return self._servers[0].log.read_text()

    def decision(self, request_id: str) -> Any:
        """What `kvatlas why` shows of a request that has ended."""

        def ended() -> Any:
            decisions = ask(OPERATORS, f"/v1/decisions?request_id={request_id}").get("decisions", [])
            return next((decision for decision in decisions if decision.get("result")), None)

        return wait_for(f"the result of request {request_id}", ended, pause=0.05)

    def listing(self, engine: Server) -> Any:
        """What `kvatlas pool` shows of the engine."""
        endpoints = ask(OPERATORS, "/v1/pool")["endpoints"]
        return next(endpoint for endpoint in endpoints if endpoint["address"] == engine.address)

    def state(self, engine: Server) -> str:
        return str(self.listing(engine).get("state"))

    def trust(self, engine: Server) -> str | None:
        """None if the index does not list the engine."""
        rows = ask(OPERATORS, "/v1/endpoints")["endpoints"]
        return next((row["trust"] for row in rows if row["address"] == engine.address), None)

    def pool(self, *arguments: str) -> None:
        done = subprocess.run([self._kvatlas, "pool", *arguments], capture_output=True, text=True, timeout=400)
        if done.returncode:
            raise Failure(f"kvatlas pool {' '.join(arguments)} ended with {done.returncode}: {done.stderr}")

    def shell(self, line: str) -> str:
        """Runs a line of the manual, in which `kvatlas` is the tested program. Returns all that it has printed."""
        function = 'kvatlas() { "$KVATLAS" "$@"; }'
        command, environment = ["sh", "-c", f"exec 2>&1; {function}; {line}"], {"KVATLAS": str(self._kvatlas)}
        done = subprocess.run(command, env=os.environ | environment, capture_output=True, text=True, timeout=400)
        with (self._folder / "shell.log").open("a") as log:
            log.write(f"$ {line}\n{done.stdout}")

        if done.returncode:
            raise Failure(f"`{line}` ended with {done.returncode}: {done.stdout}")
        return done.stdout

    def findings(self) -> list[str]:
        doctor = subprocess.run([self._kvatlas, "doctor", "--json"], capture_output=True, text=True, timeout=60)
        if doctor.returncode not in (0, 1):
            raise Failure(f"kvatlas doctor ended with {doctor.returncode}: {doctor.stderr}")
        found = json.loads(doctor.stdout) if doctor.returncode else []
        return [f"{finding['subject']}: {finding['seen']}. Advice: {finding['advice']}" for finding in found]

    def _envoy(self) -> Server:
        templates = REPOSITORY / "testdata/envoy"
        values = {
            "POOL": (templates / "pool-original-dst.yaml").read_text(),
            "INFERENCE_PORT": CLIENTS.split(":")[1],
            "PLAIN_PORT": "0",
            "ADMIN_PORT": "0",
            "PICKER_PORT": "9002",
            "MAKES_REQUEST_IDS": "true",
            "ACCESS_LOG": str(self._folder / "access.log"),
        }
        template, file = (templates / "gateway.yaml").read_text(), self._folder / "envoy.yaml"
        file.write_text(re.sub("@([A-Z_]+)@", lambda place: values.get(place[1], ""), template))
        command = [str(self._installation.envoy), "--disable-hot-restart", "--concurrency", "1", "-c", str(file)]
        return Server("envoy", self._folder, CLIENTS, "/v1/models", command, {})
