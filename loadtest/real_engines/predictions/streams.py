"""The ends of streams: `vllm bench serve` under overload, and a vLLM that gets a signal in mid-stream."""

import json
import os
import re
import signal
import subprocess
import time
from collections import Counter
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import anthropic
import openai

from loadtest.harness.conversations import ANTHROPIC, APIS, OPENAI, SDK_ERRORS
from loadtest.harness.front_end import CLIENTS, OPERATORS
from loadtest.harness.model import MODEL
from loadtest.harness.processes import Failure, call, wait_for
from loadtest.real_engines.predictions.scenarios import Run, Scenario

SECONDS_TO_RAISE = 20
KEEP_ALIVE_SECONDS = 15
BENCH_REQUESTS = 40
# More than the events before the first token.
BEGUN_EVENTS = 8
PROMPT = "Write a very long story about a river, in ten chapters."
FAILED = 'kvatlas_epp_responses_total{status="5xx"}'


def count(series: str) -> int:
    found = re.search(rf"^{re.escape(series)} (\d+)$", call(OPERATORS, "/metrics")[1], re.MULTILINE)
    if not found:
        raise Failure(f"KVAtlas has no metric {series}")
    return int(found[1])


def bench_serve(run: Run) -> Any:
    flags = f"""--base-url http://{CLIENTS} --model {MODEL} --dataset-name random --random-input-len 128
        --random-output-len 32 --num-prompts {BENCH_REQUESTS} --ready-check-timeout-sec 0 --disable-tqdm
        --save-result --save-detailed --result-filename result.json"""
    command = [str(run.installation.vllm), "bench", "serve", *flags.split()]
    environment = {**os.environ, **run.engines[0].environment}

    with TemporaryDirectory() as folder:
        done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, timeout=1800)
        if done.returncode:
            raise Failure(f"vllm bench serve ended with {done.returncode}: {done.stderr[-1000:]}")
        return json.loads((Path(folder) / "result.json").read_text())


def overload(run: Run) -> None:
    run.front_end.start()
    result = bench_serve(run)

    # The tool also asks for metrics and tokens, so only the lines of its completions count.
    lines = [line for line in run.front_end.log().splitlines() if "/v1/completions" in line and "total_ms" in line]
    complete = sum(bool(re.search(r"status\W+200\b.*\bend\W+complete", line)) for line in lines)
    late = sum(seconds > KEEP_ALIVE_SECONDS for seconds in result["ttfts"])

    run.notes.append(f"complete: {result['completed']} by the tool, {complete} by the gateway; {late} got a comment")
    run.expect(result["completed"] == complete == BENCH_REQUESTS, f"expected {BENCH_REQUESTS} by both")
    run.expect(late, "no request has waited for a keep-alive comment")


def open_stream(api: str, tokens: int) -> Iterable[object]:
    messages = [{"role": "user", "content": PROMPT}]
    calls: dict[str, tuple[Any, dict[str, object]]] = {
        "chat": (OPENAI.chat.completions, {"messages": messages, "max_tokens": tokens}),
        "completions": (OPENAI.completions, {"prompt": PROMPT, "max_tokens": tokens}),
        "responses": (OPENAI.responses, {"input": PROMPT, "max_output_tokens": tokens, "store": False}),
        "messages": (ANTHROPIC.messages, {"messages": messages, "max_tokens": tokens}),
    }
    resource, body = calls[api]
    events: Iterable[object] = resource.create(
        model=MODEL, stream=True, extra_body={"ignore_eos": True, "temperature": 0}, **body
    )
    return events


def read_stream(api: str, events: Counter[str]) -> tuple[Exception | None, float]:
    """Returns what the SDK has raised, and when."""
    try:
        for _ in open_stream(api, 400):
            events[api] += 1
    except SDK_ERRORS as error:
        return error, time.monotonic()
    return None, time.monotonic()


def interrupt_streams(run: Run, number: signal.Signals) -> None:
    events: Counter[str] = Counter()
    with ThreadPoolExecutor(len(APIS)) as threads:
        ends = {api: threads.submit(read_stream, api, events) for api in APIS}
        wait_for("tokens on all APIs", lambda: all(events[api] >= BEGUN_EVENTS for api in APIS), seconds=120)

        # Kubernetes sends SIGTERM to the first process alone.
        run.engines[0].signal(number, first_process_only=number == signal.SIGTERM)
        signalled_at = time.monotonic()
        try:
            wait_for("the end of all streams", lambda: all(end.done() for end in ends.values()))
        except Failure:
            run.front_end.stop()
            raise

    for api, end in ends.items():
        error, raised_at = end.result()
        seconds = raised_at - signalled_at
        is_cut = isinstance(error, (openai.APIConnectionError, anthropic.APIConnectionError))
        run.notes.append(f"{api}: after {seconds:.1f} s {error!r:.150}")
        run.expect(error and not is_cut, f"{api}: the SDK has got no error event")
        run.expect(seconds <= SECONDS_TO_RAISE, f"{api}: no end within {SECONDS_TO_RAISE} s")


def expect_free_permits(run: Run) -> None:
    """Without a free permit, a request would get 429 after the queue's timeout."""
    in_flight = count("kvatlas_epp_requests_in_flight")
    run.expect(in_flight == 0, f"{in_flight} requests are still in flight")

    engine = run.engines[0]
    engine.start()
    engine.wait_until_ready()
    wait_for("the engine's return", lambda: run.front_end.state(engine) == "up")

    events: list[Any] = [open_stream(api, 400) for api in APIS]
    run.expect(count("kvatlas_epp_requests_in_flight") == len(APIS), "the tenant cannot use its whole limit")
    for stream in events:
        stream.close()


def lose_engine(number: signal.Signals, run: Run, *, envoy: bool = False) -> None:
    engine = run.engines[0]
    limit = f"epp.flow_control={{enabled: true, cluster_tenant_requests: {len(APIS)}, timeout: 3s}}"
    run.front_end.start(envoy=envoy, engine_flags=["--endpoint", engine.address, "--set", limit])
    failed_before = count(FAILED)

    try:
        interrupt_streams(run, number)
    finally:
        if number == signal.SIGSTOP:
            engine.signal(signal.SIGCONT)
        else:
            engine.stop()

    failed = count(FAILED) - failed_before
    run.expect(failed == len(APIS), f"{failed} of {len(APIS)} streams count as failed")
    expect_free_permits(run)


ENGINES = ("readme-vllm",)
SCENARIOS = {
    "vllm-streams-overload": Scenario(ENGINES, overload),
    "vllm-streams-frozen": Scenario(ENGINES, partial(lose_engine, signal.SIGSTOP)),
    "vllm-streams-frozen-envoy": Scenario(ENGINES, partial(lose_engine, signal.SIGSTOP, envoy=True)),
    "vllm-streams-terminated": Scenario(ENGINES, partial(lose_engine, signal.SIGTERM)),
    "vllm-streams-killed": Scenario(ENGINES, partial(lose_engine, signal.SIGKILL)),
}
