"""The ways in which vLLM and SGLang spread one engine's data-parallel ranks over two nodes."""

from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path

from loadtest.harness.engines import sglang, vllm
from loadtest.harness.install import Installation
from loadtest.harness.model import narrow_model
from loadtest.harness.processes import START_SECONDS, Failure, Server, call, wait_for
from loadtest.real_engines.multi_node.network import NODES, Node

MODEL = "spread"
PORT = 8000
EVENTS = {"endpoint": "tcp://*:5600", "replay_endpoint": "tcp://*:5700"}
CACHE_TOKENS = 32768
# SGLang has data-parallel attention for this architecture, and not for Llama's.
QWEN_3 = {
    "architectures": ["Qwen3ForCausalLM"],
    "model_type": "qwen3",
    "hidden_size": 128,
    "head_dim": 32,
    "num_attention_heads": 4,
    "num_key_value_heads": 4,
}

LEADER, WORKER = NODES


@dataclass(frozen=True)
class Topology:
    model: Path
    ranks: int
    servers: list[Server]
    # The addresses that take requests.
    ports: list[str]
    # The values of --endpoint.
    endpoints: list[str]
    # Findings with one of these texts are right.
    expected_findings: tuple[str, ...] = ()

    def start(self) -> None:
        for server in self.servers:
            server.start()
        wait_for("the start of the engine", self._serves, START_SECONDS, pause=1)

    def stop(self) -> None:
        for server in self.servers:
            server.stop()

    def _serves(self) -> bool:
        for server in self.servers:
            if not server.pid():
                raise Failure(f"{server.name} has ended. Its log is {server.log}")
        return all(call(address, "/v1/models", timeout=30)[0] == 200 for address in self.ports)


def vllm_one_port(installation: Installation, ranks_per_node: int) -> Topology:
    servers = [
        vllm_node(installation, LEADER, ranks_per_node, ""),
        vllm_node(installation, WORKER, ranks_per_node, f"--headless --data-parallel-start-rank {ranks_per_node}"),
    ]
    return behind_leader(installation, ranks_per_node, servers)


def vllm_port_per_node(installation: Installation, ranks_per_node: int) -> Topology:
    # With one rank, vLLM switches to its external load balancing, which is only for mixtures of experts.
    ranks_per_node = max(ranks_per_node, 2)

    servers = []
    for node in NODES:
        first_rank = node.number * ranks_per_node
        flags = f"--data-parallel-hybrid-lb --data-parallel-start-rank {first_rank}"
        servers.append(vllm_node(installation, node, ranks_per_node, flags))

    ports = [server.address for server in servers]
    return Topology(model_folder(installation), len(NODES) * ranks_per_node, servers, ports, ports)


def sglang_one_port(installation: Installation, ranks_per_node: int) -> Topology:
    """The pool also lists the worker, which answers only health checks, as a selector for all pods does."""
    servers = [sglang_node(installation, node, ranks_per_node, {}) for node in NODES]
    topology = behind_leader(installation, ranks_per_node, servers)
    return replace(topology, endpoints=[*topology.endpoints, f"{WORKER.ip}:{PORT}"])


def sglang_port_per_rank(installation: Installation, ranks_per_node: int) -> Topology:
    servers = [sglang_node(installation, node, ranks_per_node, {"SGLANG_RUST_SERVER": "1"}) for node in NODES]
    ports = [f"{node.ip}:{PORT + offset}" for node in NODES for offset in range(ranks_per_node)]

    # This front end joins a message's text parts in another way than the one in Python.
    expected_findings = ("text parts",)
    return Topology(model_folder(installation), len(ports), servers, ports, ports, expected_findings)


TOPOLOGIES: dict[str, Callable[[Installation, int], Topology]] = {
    "vllm-one-port": vllm_one_port,
    "vllm-port-per-node": vllm_port_per_node,
    "sglang-one-port": sglang_one_port,
    "sglang-port-per-rank": sglang_port_per_rank,
}


def behind_leader(installation: Installation, ranks_per_node: int, servers: list[Server]) -> Topology:
    port = f"{LEADER.ip}:{PORT}"
    return Topology(model_folder(installation), len(NODES) * ranks_per_node, servers, [port], [f"{port}+{WORKER.ip}"])


def model_folder(installation: Installation) -> Path:
    return Path(narrow_model(installation, MODEL, QWEN_3))


def vllm_node(installation: Installation, node: Node, ranks_per_node: int, flags: str) -> Server:
    flags += f""" --data-parallel-size {len(NODES) * ranks_per_node} --data-parallel-size-local {ranks_per_node}
        --data-parallel-address {LEADER.ip} --num-gpu-blocks-override {CACHE_TOKENS // 32}"""
    server = vllm(
        installation, f"vllm-{node.name}", PORT, EVENTS, flags, host=node.ip, model=model_folder(installation)
    )
    return on_node(server, node, {"VLLM_SERVER_DEV_MODE": "0"})


def sglang_node(installation: Installation, node: Node, ranks_per_node: int, environment: dict[str, str]) -> Server:
    ranks = len(NODES) * ranks_per_node
    server = sglang(installation, f"sglang-{node.name}", PORT, EVENTS, host=node.ip)
    server.command += f"""--tp-size {ranks} --attn-dp-size {ranks} --nnodes {len(NODES)} --node-rank {node.number}
        --dist-init-addr {LEADER.ip}:20000 --page-size 16 --max-total-tokens {CACHE_TOKENS}""".split()
    server.command += ["--model-path", str(model_folder(installation))]
    for_processors = {
        # Without a list of cores for each rank, SGLang wants a NUMA node for each.
        "SGLANG_CPU_OMP_THREADS_BIND": "|".join(["0"] * ranks),
        # SGLang uses Gloo only if it cannot load NCCL, which came with torch.
        "SGLANG_NCCL_SO_PATH": "/dev/null",
    }
    return on_node(server, node, {"SGLANG_HOST_IP": node.ip, **for_processors, **environment})


def on_node(server: Server, node: Node, environment: dict[str, str]) -> Server:
    server.command = node.command([*server.command, "--load-format", "dummy", "--served-model-name", MODEL])
    server.environment = {**server.environment, "GLOO_SOCKET_IFNAME": "eth0", **environment}
    return server
