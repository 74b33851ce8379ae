"""A vLLM that runs two requests at once, with its KV cache nearly empty. Nobody streams."""

import re
import time
import uuid
from concurrent.futures import ThreadPoolExecutor

from loadtest.harness.front_end import CLIENTS, OPERATORS
from loadtest.harness.model import MODEL
from loadtest.harness.processes import Failure, call, wait_for
from loadtest.real_engines.predictions.scenarios import Run, Scenario

PLACES = 2
REPLY_TOKENS = 80
TIMED_PROMPTS = 6
TIMED_TOKENS = 600


def complete(prompt: str | list[int], tokens: int, headers: dict[str, str]) -> int:
    body = {"model": MODEL, "prompt": prompt, "max_tokens": tokens, "ignore_eos": True}
    return call(CLIENTS, "/v1/completions", body, timeout=900, headers=headers)[0]


def gauge(address: str, name: str) -> float:
    found = re.search(rf"^{name}{{.*}} (\S+)$", call(address, "/metrics")[1], re.MULTILINE)
    if not found:
        raise Failure(f"{address} has no metric {name}")
    return float(found[1])


def fill_the_batch(run: Run) -> None:
    engine = run.engines[0].address

    def has_load(waiting: int) -> bool:
        is_full = gauge(engine, "vllm:num_requests_running") == PLACES
        return is_full and gauge(OPERATORS, "kvatlas_epp_waiting_requests") == waiting

    with ThreadPoolExecutor(2 * PLACES) as threads:
        answers = [threads.submit(complete, "Once", REPLY_TOKENS, {}) for _ in range(2 * PLACES)]
        wait_for("a queue", lambda: has_load(PLACES), seconds=300)
        wait_for("a full batch without a queue", lambda: has_load(0), seconds=600)

        needed = gauge(OPERATORS, "kvatlas_epp_engines_needed")
        usage = gauge(engine, "vllm:kv_cache_usage_perc")
        status = complete("Hello", 1, {"x-llm-d-slo-ttft-ms": "200"})

    run.notes.append(f"full batch: {needed:.2f} engines needed at {usage:.0%} KV usage, {status} within 200 ms")
    run.expect(needed >= 1, "a full batch does not read as full")
    run.expect(status == 429, "a request that cannot meet its objective was not rejected")
    run.expect(all(answer.result() == 200 for answer in answers), "a request without an objective has failed")


def learn_the_speed(run: Run) -> None:
    began = time.monotonic()
    for number in range(TIMED_PROMPTS):
        prompt = [*uuid.uuid4().bytes, *range(16, TIMED_TOKENS)]
        complete(prompt, 1, {"x-request-id": f"timed-{number}"})
    measured = TIMED_PROMPTS * TIMED_TOKENS / (time.monotonic() - began)

    last = run.front_end.decision(f"timed-{TIMED_PROMPTS - 1}")
    chosen = last["endpoints"][0]
    learnt = last["prompt_tokens"] / chosen["compute"]
    run.notes.append(f"prefill: {measured:.0f} tokens a second, learnt as {learnt:.0f}")
    run.expect(measured / 2 < learnt < measured * 2, "the prefill speed was not learnt")


def full_batch(run: Run) -> None:
    run.front_end.start(engine_flags=["--endpoint", run.engines[0].address, "--set", "epp.read_ttft_header=true"])
    fill_the_batch(run)
    learn_the_speed(run)


SCENARIOS = {"vllm-full-batch": Scenario(("vllm-two-places",), full_batch)}
