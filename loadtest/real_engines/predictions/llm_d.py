"""Two of llm-d's pickers with the plugin take turns behind one Envoy, before two vLLMs with a small vision model."""

import json
import re
import time
import uuid
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import yaml

from loadtest.harness.conversations import SDK_ERRORS, Conversation, Usage, text
from loadtest.harness.deployment import SCORERS, SCORERS_GRPC
from loadtest.harness.engines import LLM_D_ENGINES
from loadtest.harness.front_end import CLIENTS
from loadtest.harness.install import REPOSITORY
from loadtest.harness.model import VISION_MODEL, vision_model
from loadtest.harness.processes import Failure, FreePorts, Server, ask, call, wait_for
from loadtest.harness.traffic import SECONDS_BETWEEN_TURNS, Turn
from loadtest.real_engines.predictions.pictures import noise
from loadtest.real_engines.predictions.scenarios import Run, Scenario

# The number is odd, so each turn of a conversation passes another picker than the turn before it.
CONVERSATIONS = 9
TURNS = 3
APIS_WITH_TOOLS = ("chat", "messages", "responses")
CONCURRENT_CLIENTS = 12
# Shorter than a block, so that KV events tell nothing about a chat with a picture.
SYSTEM_FOR_PICTURES = "Describe the picture."
ROUTED_REQUESTS = r'^llm_d_epp_kvatlas_requests_total\{.*source="(\w+)".*\} (\d+)$'


def llm_d(run: Run) -> None:
    pickers = start(run)

    with_tools = send_in_turn(run, "with tools", pickers, [conversation_with_tools(n) for n in range(CONVERSATIONS)])
    run.expect_exact("with tools", with_tools)
    run.notes.append(f"with tools: {sum(turn.is_exact for turn in with_tools)} of {len(with_tools)} exact predictions")
    run.expect_no_findings("before the pictures")

    with_pictures = send_in_turn(run, "with pictures", pickers, [chat_with_pictures() for _ in range(CONVERSATIONS)])
    expect_explanation(run, with_tools[-1])
    expect_explanation(run, with_pictures[-1])

    concurrent = send_concurrently(run)
    expect_reports(run, [turn.usage for turn in run.traffic.turns] + concurrent)


def conversation_with_tools(number: int) -> Conversation:
    return Conversation(APIS_WITH_TOOLS[number % len(APIS_WITH_TOOLS)], VISION_MODEL, True, text(60))


def chat_with_pictures() -> Conversation:
    return Conversation("chat", VISION_MODEL, False, SYSTEM_FOR_PICTURES, picture=noise())


def send_in_turn(run: Run, when: str, pickers: list[Server], conversations: list[Conversation]) -> list[Turn]:
    """Sends one request at a time. Each later turn must find the turn before it in its engine's cache."""
    before = [routed_requests(picker) for picker in pickers]
    turns = [run.traffic.send_turn(conversation) for conversation in conversations]
    for _ in range(TURNS - 1):
        time.sleep(SECONDS_BETWEEN_TURNS)
        turns += list(map(run.traffic.send_turn, conversations, turns[-len(conversations) :]))

    later = turns[len(conversations) :]
    lost = [turn for turn in later if turn.has_moved or turn.missed_its_prefix]
    run.violations += [f"{when}, a later turn did not find its prefix: {turn}" for turn in lost]
    run.expect_used(when, turns, run.engines)

    sources = [routed_requests(picker) - old for picker, old in zip(pickers, before, strict=True)]
    halves = [len(turns) // 2, len(turns) - len(turns) // 2]
    run.expect(sorted(one.total() for one in sources) == halves, f"{when}: the pickers did not take turns: {sources}")
    run.notes.append(f"{when}: {len(later) - len(lost)} of {len(later)} later turns found their prefix")
    run.notes.append(f"{when}: the sources of each picker's matches were {list(map(dict, sources))}")
    return turns


def routed_requests(picker: Server) -> Counter[str]:
    """By the source of their match."""
    counts: Counter[str] = Counter()
    for source, count in re.findall(ROUTED_REQUESTS, call(picker.address, "/metrics")[1], re.MULTILINE):
        counts[source] += int(count)
    return counts


def send_concurrently(run: Run) -> list[Usage]:
    """The clients do not pause between turns. Half of them send pictures."""
    usages: list[Usage] = []

    def talk(conversation: Conversation) -> None:
        for _ in range(TURNS):
            try:
                usages.append(conversation.send_next_turn(uuid.uuid4().hex))
            except SDK_ERRORS as error:
                run.violations.append(f"with concurrent clients: {error!r}")

    conversations = [chat_with_pictures() if n % 2 else conversation_with_tools(n) for n in range(CONCURRENT_CLIENTS)]
    with ThreadPoolExecutor(CONCURRENT_CLIENTS) as clients:
        list(clients.map(talk, conversations))

    run.notes.append(f"with concurrent clients: {len(usages)} of {TURNS * CONCURRENT_CLIENTS} requests were answered")
    return usages


def expect_explanation(run: Run, turn: Turn) -> None:
    for scorer in SCORERS:
        shown = run.front_end.shell(f"kvatlas why --http http://{scorer} {turn.request_id}")
        is_right = f"sent to {turn.engine}" in shown and f" {turn.usage.cached_tokens} reported" in shown
        run.expect(is_right, f"`kvatlas why` at {scorer} does not show {turn}: {shown}")


def expect_reports(run: Run, usages: list[Usage]) -> None:
    """Each scorer's report has the sums of all responses."""
    prompt_tokens = sum(usage.prompt_tokens for usage in usages)
    hit_rate = sum(usage.cached_tokens for usage in usages) / prompt_tokens
    expected = f"{len(usages)} requests, {prompt_tokens} prompt tokens, {hit_rate:.1%} from caches"

    def has_sums(scorer: str) -> bool:
        return expected in run.front_end.shell(f"kvatlas report --http http://{scorer}")

    for scorer in SCORERS:
        wait_for(f"`{expected}` in the report of {scorer}", partial(has_sums, scorer), seconds=15, pause=1)
    run.notes.append(f"both scorers report {expected}")


def start(run: Run) -> list[Server]:
    """Returns the pickers."""
    if not run.llm_d.is_file():
        raise Failure(f"no endpoint picker at {run.llm_d}. Build the one in router/llm-d, or give --llm-d")

    run.front_end.start_index([{"name": VISION_MODEL, "source": str(vision_model(run.installation))}])
    # The index lists an engine from its first block on.
    for engine in run.engines:
        ask(engine.address, "/v1/completions", {"model": VISION_MODEL, "prompt": text(60), "max_tokens": 1})
    wait_for("exact engines", lambda: all(run.front_end.trust(engine) == "exact" for engine in run.engines))

    ports, configuration = FreePorts(), write_configuration(run)
    grpc_addresses = [ports.take(), ports.take()]
    pickers = [picker_server(run, n, configuration, grpc, ports) for n, grpc in enumerate(grpc_addresses, start=1)]
    envoy = envoy_server(run, grpc_addresses)
    run.front_end.start_beside([*pickers, envoy])
    wait_for("an answer through each picker", lambda: all(envoy.is_ready() for _ in pickers))
    return pickers


def write_configuration(run: Run) -> Path:
    """The profile of llm-d's guide. The long times let a busy machine decide as an idle one."""
    endpoints = []
    for engine in run.engines:
        host, port = engine.address.split(":")
        endpoints.append({"name": engine.name, "address": host, "port": port})
    endpoints_file = run.front_end.file("llm-d-endpoints.json", json.dumps({"endpoints": endpoints}))

    steps = ["prefix-cache-affinity-filter", "token-load-scorer"]
    plugins = {
        "file-discovery": {"path": str(endpoints_file)},
        "utilization-detector": {"metricsStalenessThreshold": "10s"},
        "kvatlas-prefix-cache-producer": {"scorers": SCORERS_GRPC, "insecure": True, "timeout": "10s"},
        **{kind: {} for kind in ["inflight-load-producer", *steps]},
    }
    configuration = {
        "apiVersion": "llm-d.ai/v1",
        "kind": "EndpointPickerConfig",
        "plugins": [{"type": kind, "parameters": parameters} for kind, parameters in plugins.items()],
        "dataLayer": {"discovery": {"endpoints": {"pluginRef": "file-discovery"}}},
        "schedulingProfiles": [{"name": "default", "plugins": [{"pluginRef": step} for step in steps]}],
    }
    return run.front_end.file("llm-d.json", json.dumps(configuration, indent=2))


def picker_server(run: Run, number: int, configuration: Path, grpc: str, ports: FreePorts) -> Server:
    metrics = ports.take()
    command = [str(run.llm_d), f"--config-file={configuration}", "--pool-name=live", "--tracing=false"]
    command += ["--secure-serving=false", "--metrics-endpoint-auth=false"]
    # Scrapes are most of what an idle engine costs.
    command += ["--refresh-metrics-interval=1s"]
    for name, address in {"grpc": grpc, "grpc-health": ports.take(), "metrics": metrics}.items():
        command.append(f"--{name}-port={address.split(':')[1]}")
    return Server(f"llm-d-{number}", configuration.parent, metrics, "/metrics", command, {})


def envoy_server(run: Run, pickers: list[str]) -> Server:
    """The Envoy of the plugin's tests. Its one worker gives requests to the pickers in turn."""
    template = (REPOSITORY / "router/llm-d/tests/testdata/envoy.yaml").read_text()
    configuration = yaml.safe_load(
        template.replace("@CLIENT_PORT@", CLIENTS.split(":")[1]).replace("@PICKER_PORT@", "0")
    )

    [cluster] = [one for one in configuration["static_resources"]["clusters"] if one["name"] == "picker"]
    sockets = [{"address": host, "port_value": int(port)} for host, port in (one.split(":") for one in pickers)]
    endpoints = [{"endpoint": {"address": {"socket_address": socket}}} for socket in sockets]
    cluster["load_assignment"]["endpoints"] = [{"lb_endpoints": endpoints}]

    file = run.front_end.file("envoy.yaml", yaml.safe_dump(configuration))
    command = [str(run.installation.envoy), "--disable-hot-restart", "--concurrency", "1", "-c", str(file)]
    return Server("envoy", file.parent, CLIENTS, "/v1/models", command, {})


SCENARIOS = {"vllm-llm-d": Scenario(LLM_D_ENGINES, llm_d)}
