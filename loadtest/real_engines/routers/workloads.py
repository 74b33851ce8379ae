"""Runs vLLM's benchmarks, and agents. Their size follows the engines' caches, so they fit any fleet.

Their imports take about as long as a run. This module therefore makes them once, and runs each benchmark in a fork.
"""

import json
import math
import multiprocessing
import os
import random
import re
import runpy
import signal
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from multiprocessing.queues import Queue
from pathlib import Path
from statistics import mean
from typing import cast
from urllib.request import Request, urlopen

import pandas  # noqa: F401
from transformers import AutoTokenizer  # noqa: F401
from vllm.benchmarks import serve
from vllm.utils.argparse_utils import FlexibleArgumentParser

from loadtest.harness.processes import Failure
from loadtest.real_engines.routers.fleet import Fleet
from loadtest.real_engines.routers.tools import Tools

CLIENTS_PER_ENGINE = 2
# A conversation has about as many tokens of its own, beside the common prefix. So the active conversations just fit,
# and every copy or uneven placement evicts one.
CACHE_TOKENS_PER_CONVERSATION = 1376
REQUESTS_PER_CONVERSATION = 10
OWN_PREFIX_TOKENS = 1100
# The least that `Tools.text` has, whatever the tokenizer.
TEXT_TOKENS = 80_000
# The prefixes fill 62% of the caches if each is cached once.
CACHE_TOKENS_PER_PREFIX = 1032
REQUESTS_PER_PREFIX = 9
# Each of these words is one token in common tokenizers.
AGENT_WORDS = ("file", "test", "line", "code", "read", "write", "change", "error", "value", "name", "list", "check")
AGENT_SYSTEM_WORDS = 4000
AGENT_TURN_WORDS = 40
AGENT_TURNS = 6
AGENTS_PER_CLIENT = 6


@dataclass(frozen=True)
class Outcome:
    answered_requests: int
    ttft_seconds: float
    # Until the last token. Both times are means.
    response_seconds: float


def multi_turn(tools: Tools, fleet: Fleet, address: str, seed: int, folder: Path, *, sampling: str) -> Outcome:
    """`sampling` is the script's name for the order in which a client continues its conversations."""
    clients = CLIENTS_PER_ENGINE * len(fleet.addresses)
    active = max(clients, fleet.cache_tokens // CACHE_TOKENS_PER_CONVERSATION)
    # A client stops when no conversation is left, so there are more than the requests can use.
    conversations = active * 10 // 3
    description, stats = folder / "conversations.json", folder / "benchmark.json"
    description.write_text(json.dumps(describe_conversations(conversations, tools.text)))

    script = str(tools.multi_turn / "benchmark_serving_multi_turn.py")
    arguments = f"""--url http://{address} --num-clients {clients} --max-active-conversations {active}
        --max-num-requests {REQUESTS_PER_CONVERSATION * active} --no-early-stop --seed {seed}""".split()
    arguments += ["--conversation-sampling", sampling]
    arguments += ["--model", fleet.tokenizer, "--served-model-name", fleet.model]
    arguments += ["--input-file", str(description), "--stats-json-output", str(stats)]

    def benchmark() -> None:
        # After its last request the script can wait forever for the queue of its unused conversations.
        Queue.join_thread = Queue.cancel_join_thread  # type: ignore[method-assign]

        sys.path.insert(0, str(tools.multi_turn))
        sys.argv = [script, *arguments]
        runpy.run_path(script, run_name="__main__")

    output = run_forked(benchmark, folder)

    # The script's statistics can lack the last request, so the count comes from its clients' last lines.
    answered = sum(map(int, re.findall(r"is done \(num_successes=(\d+)", output)))
    if not answered:
        raise Failure(f"no request was answered. The logs are in {folder}")

    requests = json.loads(stats.read_text())
    return Outcome(
        answered,
        ttft_seconds=mean(request["ttft_ms"] for request in requests) / 1000,
        response_seconds=mean(request["latency_ms"] for request in requests) / 1000,
    )


def describe_conversations(count: int, text: Path) -> object:
    def uniform(least: int, most: int) -> object:
        return {"distribution": "uniform", "min": least, "max": most}

    # Repeated text causes no cache hit, because each conversation has its number after the common prefix.
    copies = math.ceil(count * OWN_PREFIX_TOKENS / TEXT_TOKENS)
    return {
        "filetype": "generate_conversations",
        "num_conversations": count,
        "text_files": [str(text)] * copies,
        "prompt_input": {
            "num_turns": uniform(8, 14),
            "common_prefix_num_tokens": {"distribution": "constant", "value": 500},
            "prefix_num_tokens": {"distribution": "lognormal", "average": OWN_PREFIX_TOKENS, "max": 2500},
            "num_tokens": uniform(60, 100),
        },
        "prompt_output": {"num_tokens": uniform(6, 10)},
    }


def prefix_repetition(tools: Tools, fleet: Fleet, address: str, seed: int, folder: Path) -> Outcome:
    prefixes = fleet.cache_tokens // CACHE_TOKENS_PER_PREFIX
    stats = folder / "benchmark.json"
    arguments = f"""--base-url http://{address} --dataset-name prefix_repetition --prefix-repetition-prefix-len 640
        --prefix-repetition-suffix-len 64 --prefix-repetition-output-len 8 --prefix-repetition-num-prefixes {prefixes}
        --num-prompts {REQUESTS_PER_PREFIX * prefixes} --max-concurrency {CLIENTS_PER_ENGINE * len(fleet.addresses)}
        --ignore-eos --disable-tqdm --percentile-metrics ttft,e2el --seed {seed}""".split()
    arguments += ["--model", fleet.model, "--tokenizer", fleet.tokenizer]
    arguments += ["--save-result", "--result-filename", str(stats)]

    # This is `vllm bench serve`.
    def benchmark() -> None:
        parser = FlexibleArgumentParser()
        serve.add_cli_args(parser)
        serve.main(parser.parse_args(arguments))

    run_forked(benchmark, folder)
    result = json.loads(stats.read_text())
    return Outcome(result["completed"], result["mean_ttft_ms"] / 1000, result["mean_e2el_ms"] / 1000)


def agents(tools: Tools, fleet: Fleet, address: str, seed: int, folder: Path) -> Outcome:
    """Short turns behind one long system prompt, without pauses, streams or session ids."""

    def message(role: str, words: int, name: str) -> dict[str, str]:
        return {"role": role, "content": " ".join(random.Random(f"{seed} {name}").choices(AGENT_WORDS, k=words))}

    def converse(agent: int) -> float:
        """Returns the mean time of a turn. A response has one token, so that is also its TTFT."""
        messages = [message("system", AGENT_SYSTEM_WORDS, "system")]
        began = time.monotonic()
        for turn in range(AGENT_TURNS):
            messages.append(message("user", AGENT_TURN_WORDS, f"{agent} {turn}"))
            body = json.dumps({"model": fleet.model, "messages": messages, "max_tokens": 1}).encode()
            request = Request(f"http://{address}/v1/chat/completions", body, {"content-type": "application/json"})
            try:
                with urlopen(request, timeout=600) as response:
                    response.read()
            except OSError as error:
                raise Failure(f"a request has failed: {error}. The logs are in {folder}") from error
            messages.append({"role": "assistant", "content": "Done."})
        return (time.monotonic() - began) / AGENT_TURNS

    clients = CLIENTS_PER_ENGINE * len(fleet.addresses)
    with ThreadPoolExecutor(clients) as pool:
        seconds = list(pool.map(converse, range(AGENTS_PER_CLIENT * clients)))
    return Outcome(AGENT_TURNS * len(seconds), ttft_seconds=mean(seconds), response_seconds=mean(seconds))


def run_forked(benchmark: Callable[[], None], folder: Path) -> str:
    """Returns the benchmark's output."""
    log = folder / "benchmark.log"

    def logged() -> None:
        with log.open("w") as file:
            os.dup2(file.fileno(), sys.stdout.fileno())
            os.dup2(file.fileno(), sys.stderr.fileno())
        # The benchmark's clients join this process group, so that they can be stopped with it.
        os.setsid()
        benchmark()

    process = multiprocessing.get_context("fork").Process(target=logged)
    process.start()
    try:
        process.join()
    finally:
        with suppress(ProcessLookupError):
            os.killpg(cast(int, process.pid), signal.SIGKILL)
    if process.exitcode:
        raise Failure(f"the benchmark ended with {process.exitcode}. Its log is {log}")
    return log.read_text()


WORKLOADS: dict[str, Callable[[Tools, Fleet, str, int, Path], Outcome]] = {
    "multi-turn": partial(multi_turn, sampling="random"),
    # The script's default. The least recently used conversation, which an engine evicts first, is the next to return.
    "multi-turn-rotation": partial(multi_turn, sampling="round_robin"),
    "prefix-repetition": prefix_repetition,
    "agents": agents,
}
