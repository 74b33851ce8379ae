"""Misses that are made on purpose, and the causes that KVAtlas gives them.

The missed tokens are counted from the engines' own answers: the whole blocks of the repeated text, less the hit.
"""

import json
import time
import uuid
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any
from urllib.request import Request

from loadtest.harness.conversations import text
from loadtest.harness.engines import CACHE_TOKENS, SEQUENCES
from loadtest.harness.front_end import CLIENTS, OPERATORS
from loadtest.harness.model import MODEL
from loadtest.harness.processes import WITHOUT_PROXY, ask, wait_for
from loadtest.harness.traffic import BLOCK_TOKENS, SECONDS_BETWEEN_TURNS
from loadtest.real_engines.predictions.scenarios import Run, Scenario

RIGHT_SHARE = 0.95
WORDS = 240

Body = dict[str, Any]


@dataclass
class Answer:
    engine: str
    prompt_tokens: int
    cached_tokens: int
    decision: Any


@dataclass
class Miss:
    cause: str
    answer: Answer
    # How much of the answer's prompt repeats text that was sent before.
    repeated_tokens: int

    @property
    def tokens(self) -> int:
        reusable = min(self.repeated_tokens, self.answer.prompt_tokens - 1)
        return max(0, reusable // BLOCK_TOKENS * BLOCK_TOKENS - self.answer.cached_tokens)


def send(run: Run, body: Body) -> Answer:
    request_id = uuid.uuid4().hex[:12]
    path = "/v1/chat/completions" if "messages" in body else "/v1/completions"
    data = json.dumps({"model": MODEL, "max_tokens": 1, **body}).encode()
    headers = {"content-type": "application/json", "x-request-id": request_id}
    with WITHOUT_PROXY.open(Request(f"http://{CLIENTS}{path}", data, headers), timeout=300) as response:
        usage = json.load(response)["usage"]

    decision = run.front_end.decision(request_id)
    cached_tokens = (usage.get("prompt_tokens_details") or {}).get("cached_tokens", 0)
    return Answer(decision["result"]["served_by"], usage["prompt_tokens"], cached_tokens, decision)


def send_first(run: Run, body: Body) -> Answer:
    """Returns when only the index knows the prompt."""
    answer = send(run, body)
    time.sleep(SECONDS_BETWEEN_TURNS)
    return answer


def count_tokens(run: Run, body: Body) -> int:
    return int(ask(run.engines[0].address, "/tokenize", {"model": MODEL, **body})["count"])


def says(role: str, content: str, **more: object) -> Body:
    return {"role": role, "content": content, **more}


def chat() -> Body:
    return {"messages": [says("system", text(WORDS)), says("user", text(10))]}


def next_turn(body: Body) -> Body:
    return {**body, "messages": [*body["messages"], says("assistant", text(5)), says("user", text(10))]}


def dropped_reasoning(run: Run) -> Miss:
    calls = [{"id": "1", "type": "function", "function": {"name": "look", "arguments": "{}"}}]
    question, result = says("user", text(20)), says("tool", text(WORDS), tool_call_id="1")
    thought = says("assistant", f"<think>\n{text(60)}\n</think>\n\nI look.", tool_calls=calls)
    without_reasoning = {"messages": [question, {**thought, "content": "I look."}, result]}

    body = {"messages": [question, thought, result]}
    send_first(run, body)
    return Miss("rewritten", send(run, next_turn(body)), count_tokens(run, without_reasoning))


def prompt_logprobs(run: Run) -> Miss:
    body = {"prompt": text(WORDS), "prompt_logprobs": 0}
    first = send_first(run, body)
    return Miss("not_cacheable", send(run, body), first.prompt_tokens)


def truncation(run: Run) -> Miss:
    prompt, appended, limit = text(WORDS + 40), f" {text(15)}", {"truncate_prompt_tokens": WORDS}
    send_first(run, {"prompt": prompt, **limit})
    answer = send(run, {"prompt": prompt + appended, **limit})
    return Miss("not_cacheable", answer, answer.prompt_tokens - count_tokens(run, {"prompt": appended}))


def two_prompts(run: Run) -> Miss:
    """vLLM reports only the first prompt's hit, so nobody knows what became of the second."""
    body = {"prompt": [text(WORDS // 2), text(WORDS // 2)]}
    first = send_first(run, body)
    return Miss("unexplained", send(run, body), first.prompt_tokens)


def drained_holder(run: Run) -> Miss:
    body = chat()
    first = send_first(run, body)
    run.front_end.pool("drain", first.engine)
    try:
        return Miss("held_elsewhere", send(run, next_turn(body)), first.prompt_tokens)
    finally:
        run.front_end.pool("add", first.engine)


def date_in_the_system_text(run: Run) -> Miss:
    rules, question = text(WORDS), says("user", text(10))
    first = send_first(run, {"messages": [says("system", f"Today is 27 December. {rules}"), question]})
    answer = send(run, {"messages": [says("system", f"Today is 28 December. {rules}"), question]})
    return Miss("changed", answer, first.prompt_tokens)


def order_of_tools(run: Run) -> Miss:
    tools = [{"type": "function", "function": {"name": name, "description": text(WORDS // 3)}} for name in "abc"]
    messages = [says("system", text(20)), says("user", text(10))]
    first = send_first(run, {"messages": messages, "tools": tools})
    return Miss("changed", send(run, {"messages": messages, "tools": tools[::-1]}), first.prompt_tokens)


def eviction(run: Run) -> Miss:
    body = chat()
    first = send_first(run, body)

    filled = 0
    while filled < CACHE_TOKENS:
        filler = {"model": MODEL, "prompt": text(2 * WORDS), "max_tokens": 1}
        filled += ask(first.engine, "/v1/completions", filler)["usage"]["prompt_tokens"]
    return Miss("evicted", send(run, next_turn(body)), first.prompt_tokens)


def busy_holder(run: Run) -> Miss:
    body = chat()
    first = send_first(run, body)
    holder = next(engine for engine in run.engines if engine.address == first.engine)

    def has_queue() -> bool:
        return bool((run.front_end.listing(holder).get("load") or {}).get("waiting", 0) >= SEQUENCES)

    # Each of these needs one block, so they evict nothing that is recent.
    short = {"model": MODEL, "prompt": "One", "max_tokens": BLOCK_TOKENS - 8, "ignore_eos": True}
    with ThreadPoolExecutor(3 * SEQUENCES) as pool:
        for _ in range(3 * SEQUENCES):
            pool.submit(ask, holder.address, "/v1/completions", short)
        wait_for("a queue at the holder", has_queue)
        return Miss("held_elsewhere", send(run, next_turn(body)), first.prompt_tokens)


MISSES: list[Callable[[Run], Miss]] = [
    dropped_reasoning,
    prompt_logprobs,
    truncation,
    two_prompts,
    drained_holder,
    date_in_the_system_text,
    order_of_tools,
    eviction,
    busy_holder,
]


def causes(run: Run) -> None:
    run.front_end.start()
    missed = right = truly_evicted = 0
    for make in MISSES:
        miss = make(run)
        given = {name: value for name, value in miss.answer.decision["causes"].items() if value}
        run.notes.append(f"{make.__name__}: {miss.tokens} tokens are {miss.cause}; KVAtlas says {given}")
        run.expect(miss.tokens, f"{make.__name__}: there was no miss")

        agreed = min(miss.tokens, given.get(miss.cause, 0))
        missed += miss.tokens
        right += agreed
        truly_evicted += agreed if miss.cause == "evicted" else 0

    samples = send(run, {"prompt": text(WORDS), "n": 2})
    counted = samples.decision["tokens"]["cached"]
    run.expect(counted == 0, f"a new prompt with two samples counts as a hit of {counted} tokens")

    report = ask(OPERATORS, "/v1/savings")["fleet"]
    called_evicted = sum(cause["tokens"] for cause in report["causes"] if cause["cause"] == "evicted")
    run.notes.append(f"{right} of {missed} missed tokens have the right cause")
    run.notes.append(f"{truly_evicted} of the {called_evicted} tokens that the report calls evicted were")
    run.expect(right >= RIGHT_SHARE * missed, "too few tokens have the right cause")
    run.expect(truly_evicted >= RIGHT_SHARE * called_evicted, "too many tokens are called evicted")
    run.expect("nothing" not in str(report["more_cache_note"]), "the report denies what it says of evictions")


SCENARIOS = {"vllm-causes": Scenario(("vllm-a", "vllm-b"), causes)}
