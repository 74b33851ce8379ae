"""Two vLLMs with `LMCacheMPConnector`, each with an LMCache server of its own."""

import re
from dataclasses import dataclass
from pathlib import Path

from loadtest.harness.engines import FREE_PORTS, vllm
from loadtest.harness.install import Installation
from loadtest.harness.model import narrow_model
from loadtest.harness.processes import Server, ask, start_all

LMCACHE = "lmcache==0.5.7.post1"
# LMCache's own list of requirements asks for the libraries of a GPU. It runs on vLLM's packages and these.
LIBRARIES = "aiofile caio aiofiles nvtx redis sortedcontainers msgpack opentelemetry-exporter-prometheus".split()
HOSTS = {"a": "127.0.0.1", "b": "127.0.0.2"}
ENGINE_PORT = 8010
SERVER_HTTP_PORT = 8011
# LMCache's default.
CHUNK_TOKENS = 256
# A server begins to evict at about 100 chunks of the narrow model.
SERVER_GIGABYTES = 0.015
# A server replays this many of its latest events to an engine that starts.
LOG_RECORDS = 32
# The engine's own cache holds the system prompt and two chats.
ENGINE_FLAGS = "--max-model-len 2048 --num-gpu-blocks-override 72"


@dataclass(frozen=True)
class Node:
    engine: Server
    server: Server

    def chunks(self) -> int:
        """How many the server holds."""
        return int(ask(self.server.address, "/status")["storage_manager"]["l1_manager"]["total_object_count"])


def start_nodes(pool: list[Node]) -> None:
    """Starts what does not run, the servers first."""
    start_all([node.server for node in pool])
    start_all([node.engine for node in pool])

    # A server maps its engine's KV cache from a file, which would outlast an engine that is killed.
    for node in pool:
        mappings = Path(f"/proc/{node.server.pid()}/maps").read_text()
        for file in re.findall(r"/dev/shm/lmcache_kv_\w+$", mappings, re.MULTILINE):
            Path(file).unlink(missing_ok=True)


def nodes(installation: Installation) -> list[Node]:
    """Installs LMCache on first use."""
    packages = installation.root / "lmcache"
    installation.install_apart(packages, [LMCACHE, *LIBRARIES])
    return [node(installation, packages, f"vllm-lmcache-{letter}", host) for letter, host in HOSTS.items()]


def node(installation: Installation, packages: Path, name: str, host: str) -> Node:
    # By default, LMCache sends usage statistics to its makers.
    variables = {"PYTHONPATH": str(packages), "DO_NOT_TRACK": "1", "OMP_NUM_THREADS": "1"}

    flags = f"""--host {host} --http-host {host} --http-port {SERVER_HTTP_PORT} --kv-event-log-size {LOG_RECORDS}
        --l1-size-gb {SERVER_GIGABYTES} --eviction-policy LRU"""
    command = [str(packages / "bin/lmcache"), "server", *flags.split()]
    address = f"{host}:{SERVER_HTTP_PORT}"
    server = Server(f"{name}-server", installation.root / "run", address, "/healthcheck", command, variables)

    # Without a GPU the default mode is `engine_driven`, which publishes no chunks.
    extra = {"lmcache.mp.host": f"tcp://{host}", "lmcache.mp.mp_transfer_mode": "lmcache_driven"}
    transfer = {"kv_connector": "LMCacheMPConnector", "kv_role": "kv_both", "kv_connector_extra_config": extra}
    model = narrow_model(installation, "lmcache")
    flags = f"{ENGINE_FLAGS} --load-format dummy"
    engine = vllm(installation, name, ENGINE_PORT, FREE_PORTS, flags, host=host, model=model, transfer=transfer)
    engine.environment = {**engine.environment, **variables}
    return Node(engine, server)
