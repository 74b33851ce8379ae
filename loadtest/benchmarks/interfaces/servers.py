"""Starts the programs of a run on free ports, with their default settings."""

import json
import sys
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass

from loadtest.benchmarks.interfaces.plan import Settings
from loadtest.benchmarks.interfaces.timing import CpuClock
from loadtest.benchmarks.interfaces.tools import VLLM_VERSION, Tools
from loadtest.benchmarks.interfaces.workload import MODEL
from loadtest.harness.install import REPOSITORY
from loadtest.harness.processes import START_SECONDS, Failure, FreePorts, Server, wait_for

ENVOY_CONFIGURATION = REPOSITORY / "router/llm-d/tests/testdata/envoy.yaml"


@dataclass(frozen=True)
class Started:
    """A program that may not be ready yet. Addresses that it lacks are empty."""

    server: Server
    grpc: str = ""
    events: str = ""
    # Of a gateway for its clients, or of an endpoint picker for Envoy.
    front: str = ""

    @property
    def http(self) -> str:
        return str(self.server.address)

    def wait_until_ready(self) -> CpuClock:
        def ready_pid() -> int | None:
            if not (pid := self.server.pid()):
                raise Failure(f"{self.server.name} has ended")
            return pid if self.server.is_ready() else None

        return CpuClock(wait_for(f"the start of {self.server.name}", ready_pid, START_SECONDS, pause=0.05))


class Launcher:
    """Its programs end with `cleanup`."""

    def __init__(self, settings: Settings, tools: Tools, ports: FreePorts, cleanup: ExitStack) -> None:
        self.cleanup = cleanup
        self._settings = settings
        self._tools = tools
        self._ports = ports

    def engines(self) -> list[str]:
        """Returns their addresses when they are ready."""
        addresses = [self._ports.take() for _ in range(self._settings.engines)]
        command = [self._tools.go_program, "engines", MODEL, *addresses]
        Started(self._start("engines", addresses[-1], "/health", command)).wait_until_ready()
        return addresses

    def empty(self) -> Started:
        http, grpc = self._ports.take(), self._ports.take()
        return Started(self._start("empty", http, "/", [self._tools.go_program, "empty", http, grpc]), grpc, front=http)

    def dynamo(self) -> Started:
        http = self._ports.take()
        command = [sys.executable, "-m", "dynamo.indexer", f"--port={port_of(http)}"]
        return Started(self._start("dynamo", http, "/health", command, {"PYTHONPATH": str(self._tools.dynamo)}))

    def vllm(self, model: str) -> Started:
        http = self._ports.take()
        flags = [f"--model={self._tools.models / model}", f"--served-model-name={MODEL}"]
        flags += ["--host=127.0.0.1", f"--port={port_of(http)}", "--disable-uvicorn-access-log"]
        flags += ["--enable-auto-tool-choice", f"--tool-call-parser={'openai' if model == 'gpt-oss' else 'hermes'}"]

        command = self._tools.vllm.command("vllm_server", *flags)
        return Started(self._start(f"vllm-{model}", http, "/health", command, self._tools.vllm.environment()))

    def kvatlas(self, side: str, model: str, interface: str, engines: list[str]) -> Started:
        """One process with all roles. It has a pool only if the interface needs one."""
        http, grpc, events, front = (self._ports.take() for _ in range(4))
        models = [{"name": MODEL, "source": str(self._tools.models / model), "server": f"vllm {VLLM_VERSION}"}]
        flags = [f"--http={http}", f"--grpc={grpc}", f"--bind=tcp://{events}", f"--set=models={json.dumps(models)}"]

        pool = f"--set=epp.endpoints={json.dumps(engines)}"
        if interface == "gateway":
            flags += [pool, f"--listen={front}"]
        elif interface in ("pick", "ext-proc"):
            flags += [pool, f"--ext-proc={front}", f"--health={self._ports.take()}", "--secure-serving=false"]

        command = [self._settings.programs[side], "gateway" if interface == "gateway" else "standalone", *flags]
        return Started(self._start(f"{side}-{model}-{interface}", http, "/readyz", command), grpc, events, front)

    def envoy(self, picker: str) -> Started:
        http = self._ports.take()
        configuration = ENVOY_CONFIGURATION.read_text()
        configuration = configuration.replace("@CLIENT_PORT@", port_of(http)).replace("@PICKER_PORT@", port_of(picker))

        flags = ["--disable-hot-restart", "--concurrency", "1", "--log-level", "warn", "--config-yaml", configuration]
        return Started(self._start("envoy", http, "/health", [self._tools.vllm.installation.envoy, *flags]))

    def llm_d(self, scorer: str | None, engines: list[str]) -> Started:
        """llm-d's endpoint picker with its recommended profile. Without a scorer it uses its own estimates."""
        metrics, front, health = (self._ports.take() for _ in range(3))
        endpoints = [{"name": f"engine-{port}", "address": "127.0.0.1", "port": port} for port in map(port_of, engines)]
        file = self._settings.folder / "endpoints.json"
        file.write_text(json.dumps({"endpoints": endpoints}))

        producer: dict[str, object] = {"type": "approx-prefix-cache-producer"}
        if scorer:
            producer = {"type": "kvatlas-prefix-cache-producer", "parameters": {"scorers": [scorer], "insecure": True}}
        steps = ["prefix-cache-affinity-filter", "token-load-scorer"]
        configuration = {
            "apiVersion": "llm-d.ai/v1",
            "kind": "EndpointPickerConfig",
            "dataLayer": {"discovery": {"endpoints": {"pluginRef": "file-discovery"}}},
            "plugins": [
                {"type": "file-discovery", "parameters": {"path": str(file)}},
                # By default, llm-d drops an engine whose metrics are older than 200 ms.
                {"type": "utilization-detector", "parameters": {"metricsStalenessThreshold": "1m"}},
                producer,
                *({"type": kind} for kind in ["inflight-load-producer", *steps]),
            ],
            "schedulingProfiles": [{"name": "default", "plugins": [{"pluginRef": step} for step in steps]}],
        }

        flags = ["--pool-name=speed", f"--config-text={json.dumps(configuration)}", "--tracing=false"]
        flags += ["--secure-serving=false", "--metrics-endpoint-auth=false", f"--metrics-port={port_of(metrics)}"]
        flags += [f"--grpc-port={port_of(front)}", f"--grpc-health-port={port_of(health)}"]
        # Scrapes at the default interval would hide the CPU time of a short request.
        flags += ["--refresh-metrics-interval=10s", "--metrics-staleness-threshold=1m"]
        return Started(self._start("llm-d", metrics, "/metrics", [self._tools.llm_d, *flags]), front=front)

    def _start(
        self, name: str, address: str, ready_path: str, command: Sequence[object], environment: Mapping[str, str] = {}
    ) -> Server:
        folder = self._settings.folder
        arguments = list(map(str, command))
        variables = {"TMPDIR": str(folder), **environment}
        server = Server(f"{name}-{port_of(address)}", folder, address, ready_path, arguments, variables, False)
        server.start()
        self.cleanup.callback(server.stop)
        return server


def port_of(address: str) -> str:
    return address.rpartition(":")[2]
