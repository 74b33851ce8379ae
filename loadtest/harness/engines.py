"""The engines' commands. Caches are small, so that evictions come soon."""

import json
from collections.abc import Mapping
from pathlib import Path

from loadtest.harness.install import Installation
from loadtest.harness.manual import documented_command
from loadtest.harness.model import (
    ADAPTER,
    ADAPTER_RANK,
    ALIAS,
    MODEL,
    VISION_MODEL,
    drawn_model,
    hub_home,
    random_adapter,
    template_with_tools,
    vision_model,
)
from loadtest.harness.processes import Server

CACHE_TOKENS = 2048
CONTEXT_TOKENS = 1024
SEQUENCES = 8
# SGLang pauses only for a caller with this key.
ADMIN_KEY = "live-suite"
FREE_PORTS = {"endpoint": "tcp://*:0", "replay_endpoint": "tcp://*:0"}
DOCUMENTED_PORTS = {"endpoint": "tcp://*:5600", "replay_endpoint": "tcp://*:5700", "snapshot_endpoint": "tcp://*:5900"}
NIXL = {"kv_connector": "NixlConnector"}
# NIXL's handshake fails between engines with and without this flag, as it does between two versions of vLLM.
UPDATE_FLAG = "--disable-hybrid-kv-cache-manager"
LOOPBACK_UCX = {"UCX_TLS": "tcp,self", "UCX_NET_DEVICES": "lo"}
# Not SGLang's default.
BOOTSTRAP_PORT = 8999
# No engine listens here.
CLOSED_PORT = 8997
# The KV cache of 32 tokens of the model, in float32.
BLOCK_BYTES = 1_474_560
# The weights with which the engines of `for_recipes` start.
FIRST_WEIGHTS = "old"
WARM_ENGINES = ("vllm-wrapped", "vllm-no-replay", "sglang-wrapped", "sglang-no-replay")
SGL_ROUTER_ENGINES = ("sglang-paged-a", "sglang-paged-b")
SGL_ROUTER_ENGINES_WITH_RANKS = ("sglang-ranks-a", "sglang-ranks-b")
# These have no replay. The keys are the tokens of a page.
SGL_ROUTER_WARM_ENGINES = {16: ("sglang-warm-a", "sglang-warm-b"), 1: ("sglang-unpaged-a", "sglang-unpaged-b")}
# The keys are the numbers of ranks.
SNAPSHOT_ENGINES = {1: "sglang-snapshots", 2: "sglang-snapshots-ranks"}
TENANT_ENGINES = ("vllm-tenants", "sglang-tenants")
LLM_D_ENGINES = ("vllm-llm-d-a", "vllm-llm-d-b")
PAGE_TOKENS = 16
RANKS = 2
# The messages in a replay that has wrapped around.
WRAPPED_STEPS = 4
# By default, vLLM takes nearly all memory, binds itself to the cores, and sends usage statistics to its makers.
VLLM_VARIABLES = {"VLLM_CPU_KVCACHE_SPACE": "1", "VLLM_CPU_OMP_THREADS_BIND": "nobind", "VLLM_NO_USAGE_STATS": "1"}
SGLANG_ON_CPU = "--device cpu --attention-backend torch_native"


def all_engines(installation: Installation) -> dict[str, Server]:
    adapters = f"--enable-lora --max-lora-rank {ADAPTER_RANK} --lora-modules {ADAPTER}={random_adapter(installation)}"
    ranks = "--data-parallel-size 2 --enable-scale-out"
    engines = [
        vllm(installation, "vllm-a", 8000, FREE_PORTS, adapters),
        vllm(installation, "vllm-b", 8001, fixed_ports(5567), adapters),
        vllm(installation, "vllm-ranks", 8002, FREE_PORTS, ranks),
        vllm(installation, "vllm-two-places", 8000, FREE_PORTS, "--max-num-seqs 2"),
        sglang(installation, "sglang-a", 8003, fixed_ports(5577)),
        sglang(installation, "sglang-b", 8004, fixed_ports(5587)),
        vllm(installation, "readme-vllm", 8000, FREE_PORTS, ""),
        sglang(installation, "readme-sglang", 8001, DOCUMENTED_PORTS),
        *from_quickstart(installation),
        with_published_tokenizer(installation),
        *with_vision(installation),
        *for_sgl_router(installation),
        *for_tenants(installation),
        *warm(installation),
        *with_snapshots(installation),
        *apart(installation),
        *for_recipes(installation),
        *with_tiers(installation, "p2p", 8010, [{"type": "p2p"}]),
        *with_tiers(installation, "fs", 8011, [fs_tier(installation)]),
    ]
    return {engine.name: engine for engine in engines}


def from_quickstart(installation: Installation) -> list[Server]:
    """Adds only what engines need to share a machine without a GPU. The model is narrow, because bfloat16 is slow."""
    home = hub_home(installation, "quickstart", template_with_tools(), is_narrow=True)

    def server(name: str, program: str, flags: str, variables: dict[str, str]) -> Server:
        documented = documented_command("docs/get-started/quickstart.md", program, MODEL)
        executable, *words = program.split()
        command = [str(installation.python.with_name(executable)), *words, *documented.arguments, *flags.split()]
        command += ["--load-format", "dummy"]

        environment = {"HF_HOME": str(home), "HF_HUB_OFFLINE": "1", **variables, **documented.environment}
        address = f"127.0.0.1:{documented.value('--port')}"
        return Server(name, installation.root / "run", address, "/health", command, environment)

    # Without a limit, SGLang's cache takes nearly all memory.
    sglang_flags = f"{SGLANG_ON_CPU} --max-total-tokens 65536"
    return [
        server("quickstart-vllm", "vllm serve", "", VLLM_VARIABLES),
        server("quickstart-sglang", "python3 -m sglang.launch_server", sglang_flags, sglang_variables(installation)),
    ]


def with_published_tokenizer(installation: Installation) -> Server:
    home = hub_home(installation, "published", template_with_tools(), published_class=True)
    server = vllm(installation, "vllm-published", 8000, FREE_PORTS, "--enable-scale-out")
    server.environment = {**server.environment, "HF_HOME": str(home)}
    return server


def with_vision(installation: Installation) -> list[Server]:
    folder, flags = vision_model(installation), "--limit-mm-per-prompt.video 0"
    engines = [
        vllm(installation, "vllm-vision", 8000, FREE_PORTS, flags, model=folder),
        sglang(installation, "sglang-vision", 8003, fixed_ports(5577)),
    ]
    engines[1].command += ["--model-path", str(folder), "--page-size", "16"]

    # These caches hold all prompts of a scenario.
    flags += f" --num-gpu-blocks-override {16 * CACHE_TOKENS // 32}"
    for port, name in enumerate(LLM_D_ENGINES, start=8000):
        engines.append(vllm(installation, name, port, FREE_PORTS, flags, model=folder))

    for server in engines:
        server.command += ["--load-format", "dummy", "--served-model-name", VISION_MODEL]
    return engines


def for_sgl_router(installation: Installation) -> list[Server]:
    """The model is narrow, because only the engines' caches matter."""
    home = hub_home(installation, "narrow", template_with_tools(), is_narrow=True)

    def pair(names: tuple[str, str], page_tokens: int, ranks: int = 1, has_replay: bool = True) -> list[Server]:
        engines = []
        for number, name in enumerate(names):
            port = 5577 + 10 * number
            replay = {"replay_endpoint": f"tcp://*:{port + ranks}"} if has_replay else {}
            server = sglang(installation, name, 8003 + number, {"endpoint": f"tcp://*:{port}", **replay})
            server.command += f"--page-size {page_tokens} --dp-size {ranks} --load-format dummy".split()
            server.environment = {**server.environment, "HF_HOME": str(home), **bound_threads(ranks)}
            engines.append(server)
        return engines

    engines = pair(SGL_ROUTER_ENGINES, PAGE_TOKENS) + pair(SGL_ROUTER_ENGINES_WITH_RANKS, PAGE_TOKENS, RANKS)
    for page_tokens, names in SGL_ROUTER_WARM_ENGINES.items():
        engines += pair(names, page_tokens, has_replay=False)
    return engines


def for_tenants(installation: Installation) -> list[Server]:
    """The model is narrow, and the caches hold all prompts of a scenario. Both engines store responses."""
    home = hub_home(installation, "narrow", template_with_tools(), is_narrow=True)
    tokens = 48 * CACHE_TOKENS

    engines = [
        vllm(installation, TENANT_ENGINES[0], 8000, FREE_PORTS, f"--num-gpu-blocks-override {tokens // 32}"),
        sglang(installation, TENANT_ENGINES[1], 8003, fixed_ports(5577)),
    ]
    engines[1].command += ["--max-total-tokens", str(tokens), "--enable-response-store"]
    for server in engines:
        server.command += ["--load-format", "dummy"]
        server.environment = {**server.environment, "HF_HOME": str(home), "VLLM_ENABLE_RESPONSES_API_STORE": "1"}
    return engines


def warm(installation: Installation) -> list[Server]:
    wrapped = {"buffer_steps": WRAPPED_STEPS}
    engines = [
        vllm(installation, "vllm-wrapped", 8000, {**FREE_PORTS, **wrapped}, ""),
        vllm(installation, "vllm-no-replay", 8001, {"endpoint": "tcp://*:5567"}, ""),
        sglang(installation, "sglang-wrapped", 8003, {**fixed_ports(5577), **wrapped}),
        sglang(installation, "sglang-no-replay", 8004, {"endpoint": "tcp://*:5587"}),
    ]
    for server in engines:
        server.command += ["--served-model-name", server.name]
    return engines


def with_snapshots(installation: Installation) -> list[Server]:
    """The model is narrow, and the caches hold all prompts of a scenario."""
    home = hub_home(installation, "narrow", template_with_tools(), is_narrow=True)

    engines = []
    for ranks, name in SNAPSHOT_ENGINES.items():
        server = sglang(installation, name, 8003, {**DOCUMENTED_PORTS, "buffer_steps": WRAPPED_STEPS})
        server.command += f"--page-size {PAGE_TOKENS} --dp-size {ranks} --load-format dummy".split()
        server.command += ["--max-total-tokens", str(48 * CACHE_TOKENS)]
        server.environment = {**server.environment, "HF_HOME": str(home), **bound_threads(ranks)}
        engines.append(server)
    return engines


def bound_threads(ranks: int) -> dict[str, str]:
    """Without a list of cores for each rank, SGLang wants a NUMA node for each."""
    return {"SGLANG_CPU_OMP_THREADS_BIND": "|".join(["0"] * ranks)} if ranks > 1 else {}


def apart(installation: Installation) -> list[Server]:
    engines = [
        vllm(installation, name, 8005, FREE_PORTS, flags, host=host, transfer=NIXL | {"kv_role": role})
        for name, host, role, flags in [
            ("vllm-prefill", "127.0.0.1", "kv_producer", "--enable-scale-out"),
            ("vllm-decode", "127.0.0.2", "kv_consumer", "--enable-scale-out"),
            ("vllm-decode-updated", "127.0.0.3", "kv_consumer", UPDATE_FLAG),
        ]
    ]
    for number, (name, flags) in enumerate(
        [
            ("prefill-a", f"prefill --disaggregation-bootstrap-port {BOOTSTRAP_PORT}"),
            ("prefill-b", "prefill"),
            # The default backup needs a GPU's driver.
            ("decode", "decode --disaggregation-decode-retraction-backup none"),
        ]
    ):
        server = sglang(installation, f"sglang-{name}", 8006 + number, fixed_ports(5597 + 10 * number))
        server.command += f"--disaggregation-transfer-backend nixl --disaggregation-mode {flags}".split()
        server.environment = {**server.environment, **LOOPBACK_UCX, "SGLANG_HOST_IP": "127.0.0.1"}
        engines.append(server)
    return engines


def for_recipes(installation: Installation) -> list[Server]:
    """The model is narrow, and the caches hold all prompts of a scenario. Each vLLM has a CPU tier."""
    tokens = 8 * CACHE_TOKENS
    adapters = f"--enable-lora --max-lora-rank {ADAPTER_RANK}"
    # The tier's size is given in blocks of the real model. Each holds 90 narrow ones.
    cpu_blocks, blocks = 8, f"--num-gpu-blocks-override {tokens // 32}"
    # On CPUs, vLLM applies the adapter in its last slot to the base model's requests of a batch. So that stays empty.
    slots = "--max-loras 4"

    with_cpu_tier, _ = with_tiers(installation, "recipes", 8000, [], cpu_blocks, f"{blocks} {adapters} {slots}")
    with_files = with_tiers(installation, "recipes-fs", 8011, [fs_tier(installation)], cpu_blocks, blocks)
    other_kind = sglang(installation, "sglang-recipes", 8003, fixed_ports(5577))
    other_kind.command += f"--max-total-tokens {tokens} {adapters} --lora-target-modules o_proj".split()
    other_kind.command += ["--lora-backend", "torch_native"]

    weights = drawn_model(installation, FIRST_WEIGHTS)
    home = hub_home(installation, "recipes", template_with_tools(), is_narrow=True, weights=weights)
    engines = [with_cpu_tier, other_kind, *with_files]
    for server in engines:
        server.environment = {**server.environment, "HF_HOME": str(home)}
    return engines


def fixed_ports(first: int) -> dict[str, str]:
    return {"endpoint": f"tcp://*:{first}", "replay_endpoint": f"tcp://*:{first + 1}"}


def tier_folder(installation: Installation) -> Path:
    return installation.root / "run/blocks"


def fs_tier(installation: Installation) -> dict[str, object]:
    return {"type": "fs", "root_dir": str(tier_folder(installation)), "enable_kv_events": True}


def with_tiers(
    installation: Installation,
    name: str,
    port: int,
    tiers: list[dict[str, object]],
    cpu_blocks: int = 256,
    flags: str = "",
) -> list[Server]:
    """Two vLLMs with a CPU tier, and these tiers behind it. Each has its own host, so both can have the usual ports."""
    extra = {
        "spec_name": "PlainCopySpec",
        "spec_module_path": "plain_copy",
        "cpu_bytes_to_use": cpu_blocks * BLOCK_BYTES,
        "secondary_tiers": tiers,
    }
    transfer = {"kv_connector": "OffloadingConnector", "kv_role": "kv_both", "kv_connector_extra_config": extra}
    return [
        vllm(installation, f"vllm-{name}-{letter}", port, FREE_PORTS, flags, host=host, transfer=transfer)
        for letter, host in [("a", "127.0.0.1"), ("b", "127.0.0.2")]
    ]


def vllm(
    installation: Installation,
    name: str,
    port: int,
    events: Mapping[str, object],
    flags: str,
    *,
    host: str = "127.0.0.1",
    model: str | Path = MODEL,
    transfer: Mapping[str, object] | None = None,
) -> Server:
    """`transfer` is the value of `--kv-transfer-config`."""
    # Blocks are multiples of 32 tokens on processors.
    flags = f"""--served-model-name {MODEL} {ALIAS}
        --enforce-eager --distributed-executor-backend uni --block-size 32 --max-num-seqs {SEQUENCES}
        --num-gpu-blocks-override {CACHE_TOKENS // 32} --max-model-len {CONTEXT_TOKENS}
        --enable-prompt-tokens-details --enable-auto-tool-choice --tool-call-parser hermes {flags}"""
    command = [str(installation.vllm), "serve", str(model), *flags.split()]
    environment = {
        **VLLM_VARIABLES,
        "VLLM_ENABLE_V1_MULTIPROCESSING": "0",
        "VLLM_HOST_IP": host,
        # For /pause and /reset_prefix_cache.
        "VLLM_SERVER_DEV_MODE": "1",
    }
    # An engine with several API servers would not start with this variable.
    if "--enable-lora" in command:
        environment["VLLM_ALLOW_RUNTIME_LORA_UPDATING"] = "1"
    if transfer:
        environment |= {
            "PYTHONPATH": str(installation.plugins),
            **LOOPBACK_UCX,
            "VLLM_NIXL_SIDE_CHANNEL_HOST": host,
            "VLLM_P2P_SIDE_CHANNEL_HOST": host,
        }
    server = engine(installation, name, (host, port), command, {"enable_kv_cache_events": True, **events}, environment)
    server.command += ["--kv-transfer-config", json.dumps(transfer)] if transfer else []
    return server


def sglang(
    installation: Installation, name: str, port: int, events: Mapping[str, object], *, host: str = "127.0.0.1"
) -> Server:
    flags = f"""--model-path {MODEL} {SGLANG_ON_CPU}
        --disable-overlap-schedule --skip-server-warmup --sleep-on-idle --max-total-tokens {CACHE_TOKENS}
        --context-length {CONTEXT_TOKENS} --enable-metrics --enable-cache-report --tool-call-parser qwen
        --admin-api-key {ADMIN_KEY}"""
    command = [str(installation.python), "-m", "sglang.launch_server", *flags.split()]
    environment = sglang_variables(installation)
    return engine(installation, name, (host, port), command, {"publisher": "zmq", **events}, environment)


def sglang_variables(installation: Installation) -> dict[str, str]:
    return {"PYTHONPATH": str(installation.sglang), "SGLANG_USE_CPU_ENGINE": "1"}


def engine(
    installation: Installation,
    name: str,
    at: tuple[str, int],
    command: list[str],
    events: object,
    environment: dict[str, str],
) -> Server:
    host, port = at
    # A processor without instructions for bfloat16 computes it many times slower than float32.
    arguments = ["--dtype", "float32", "--host", host, "--port", str(port)]
    arguments += ["--kv-events-config", json.dumps(events)]
    common = {
        "HF_HOME": str(hub_home(installation, "engines", template_with_tools())),
        "HF_HUB_OFFLINE": "1",
        "OMP_NUM_THREADS": "1",
        # With torch's compiler a worker can stall for minutes.
        "TORCHDYNAMO_DISABLE": "1",
    }
    address, folder = f"{host}:{port}", installation.root / "run"
    return Server(name, folder, address, "/v1/models", [*command, *arguments], common | environment)
