"""Prefill and decode apart behind the gateway. Prompts begin with a number and ask for it, so wrong blocks show."""

import json
import random
import re
import signal
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any

from loadtest.harness.front_end import CLIENTS
from loadtest.harness.model import MODEL
from loadtest.harness.processes import Failure, Server, ask, call, wait_for
from loadtest.real_engines.predictions.scenarios import Run, Scenario

APIS = ("/v1/completions", "/v1/chat/completions", "/v1/responses", "/v1/messages")
WORDS = "river stone market winter garden letter window horse silver bridge candle forest".split()
REPLY_TOKENS = 6
LEASE_SECONDS = 30
ABORTED_TRANSFERS = 12
SECONDS_AFTER_A_DEATH = 5


@dataclass
class Question:
    path: str
    secret: str
    body: dict[str, Any]

    def text(self, address: str = CLIENTS) -> str:
        status, answer = call(address, self.path, self.body)
        events = [line[5:] for line in answer.splitlines() if line.startswith("data: {")]
        if status != 200 or any(json.loads(event).get("error") for event in events):
            raise Failure(f"{self} at {address}: {status} {answer[:300]}")
        parts = [text_of(json.loads(event)) for event in events or [answer]]
        # SGLang's events repeat the whole text.
        return parts[-1] if self.path == "/generate" else "".join(parts)

    def __str__(self) -> str:
        return f"{self.path}{', streamed' if self.body['stream'] else ''}"


def question(engine: Server, path: str, streamed: bool, words: int = 30, reply: int = REPLY_TOKENS) -> Question:
    secret, filler = str(random.randrange(10000, 99999)), " ".join(random.choices(WORDS, k=words))
    prompt = f"The secret number is {secret}. Remember it.\n{filler}\nThe secret number is"
    limit = {"max_tokens": reply, "temperature": 0}
    body: dict[str, Any] = {"messages": [{"role": "user", "content": prompt}], **limit}
    if path == "/v1/completions":
        body = {"prompt": prompt, "ignore_eos": True, **limit}
    elif path == "/v1/responses":
        body = {"input": prompt, "max_output_tokens": reply, "temperature": 0, "store": False}
    elif path.endswith("/generate"):
        ids = ask(engine.address, "/tokenize", {"model": MODEL, "prompt": prompt})["tokens"]
        body = {"token_ids": ids, "sampling_params": limit}
        if path == "/generate":
            body = {"input_ids": ids, "sampling_params": {"max_new_tokens": reply, "temperature": 0}}
    return Question(path, secret, {"model": MODEL, "stream": streamed, **body})


def text_of(answer: Any) -> str:
    """The generated text of an answer or an event, in any API."""
    if isinstance(answer, list):
        return "".join(map(text_of, answer))
    if not isinstance(answer, dict):
        return answer if isinstance(answer, str) else "" if answer is None else f"{answer} "
    if str(answer.get("type")).startswith("response.") and answer["type"] != "response.output_text.delta":
        return ""
    names = ("choices", "output", "message", "delta", "content", "text", "token_ids")
    return next((text_of(answer[name]) for name in names if answer.get(name)), "")


def total(engine: Server, series: str) -> float:
    page = call(engine.address, "/metrics")[1]
    return sum(map(float, re.findall(rf"^(?:vllm|sglang):{series}.* (\S+)$", page, re.MULTILINE)))


def tokens_from(engine: Server, source: str) -> float:
    return total(engine, rf'prompt_tokens_by_source_total.*source="{source}"')


def start(run: Run, *bootstrap_port: str) -> None:
    """The bootstrap port is the first prefill engine's."""
    prefill = [engine.address for engine in run.engines if "prefill" in engine.name]
    decode = [engine.address for engine in run.engines if "decode" in engine.name]
    engines = ["--prefill", prefill[0], *bootstrap_port, *prefill[1:], "--decode", *decode]
    run.front_end.start(engine_flags=[*engines, "--set", "epp.prefill_threshold=1"])
    for engine in run.engines:
        run.wait_until_up(engine)


def vllm_routes(run: Run) -> None:
    prefill, decode = run.engines
    start(run)
    sources = ("local_compute", "external_kv_transfer")
    before = [tokens_from(decode, source) for source in sources]
    for path in (*APIS, "/inference/v1/generate"):
        for streamed in (False, True):
            asked = question(prefill, path, streamed)
            apart, alone = asked.text(), asked.text(prefill.address)
            run.expect(apart and apart == alone, f"{asked}: {apart!r}, and {alone!r} from one engine")
    run.expect_exact("conversations", run.traffic.send(20, conversations=6))
    computed, transferred = (tokens_from(decode, source) - then for source, then in zip(sources, before, strict=True))
    run.notes.append(f"the decode engine computed {computed:.0f} prompt tokens, and was sent {transferred:.0f}")
    run.expect(computed == 0 < transferred, "the decode engine has computed prompts")
    batch = [question(prefill, APIS[0], streamed=False) for _ in range(2)]
    batch[0].body["prompt"] = [asked.body["prompt"] for asked in batch]
    text = batch[0].text()
    run.expect(all(asked.secret in text for asked in batch), f"a batch of two prompts: {text!r}")
    run.expect_no_findings("at the end")


def expect_right(run: Run, when: str, sent: list[tuple[Question, Future[str]]]) -> float:
    """Compares with the decode engine alone, and returns the seconds that it takes for all questions."""
    decode, texts = run.engines[-1], [text.result() for _, text in sent]
    # Wrong blocks would still be in its cache. A new salt has the prompt computed again.
    cached = [asked.text(decode.address) for asked, _ in sent]
    for asked, _ in sent:
        asked.body["cache_salt"] = str(random.random())
    began = time.monotonic()
    with ThreadPoolExecutor(len(sent)) as pool:
        alone = list(pool.map(lambda pair: pair[0].text(decode.address), sent))
    for (asked, _), *three in zip(sent, texts, cached, alone, strict=True):
        is_right = three[0] and len({text[: 2 * REPLY_TOKENS] for text in three}) == 1
        run.expect(is_right, f"{when}, {asked}: through the gateway, from the cache and computed anew: {three}")
    return time.monotonic() - began


def stall(engine: Server) -> None:
    """Stops the scheduler. The HTTP server goes on, so the engine still counts as up."""
    engine.signal(signal.SIGSTOP)
    engine.signal(signal.SIGCONT, first_process_only=True)


def vllm_lease(run: Run) -> None:
    """The decode engine stands still until the lease has ended. No answer may use the blocks after that."""
    prefill, decode = run.engines
    start(run)
    stops: dict[str, tuple[Callable[[], object], Callable[[], object]]] = {
        "paused": (
            lambda: ask(decode.address, "/pause?mode=keep&clear_cache=false", {}),
            lambda: ask(decode.address, "/resume", {}),
        ),
        "stalled": (lambda: stall(decode), lambda: decode.signal(signal.SIGCONT)),
    }
    for when, (stop, go_on) in stops.items():
        run.wait_until_up(decode)
        questions = [question(prefill, APIS[0], streamed) for streamed in (False, True)]
        for asked in questions:
            asked.text(prefill.address)
        before = total(decode, "nixl_bytes_transferred_sum")
        used_before = tokens_from(decode, "external_kv_transfer")
        with ThreadPoolExecutor() as pool:
            stop()
            try:
                sent = [(asked, pool.submit(asked.text)) for asked in questions]
                time.sleep(LEASE_SECONDS + 3)
            finally:
                go_on()
            expect_right(run, when, sent)
        run.expect(tokens_from(decode, "external_kv_transfer") == used_before, f"{when}: an answer used late blocks")

        if total(decode, "nixl_bytes_transferred_sum") == before:
            continue
        if when == "stalled" and any(reads_an_aborted_transfer(prefill, decode) for _ in range(3)):
            run.notes.append("stalled: vLLM read the blocks of an aborted request, as it does without KVAtlas")
        else:
            run.violations.append(f"{when}: blocks were read after their lease")


def reads_an_aborted_transfer(prefill: Server, decode: Server) -> bool:
    """Hands prompts over without KVAtlas, and leaves the decode engine while its scheduler stands still.

    On waking, the scheduler races the thread that reads first the requests and then their aborts. Each further
    request gives it another chance to begin a transfer.
    """
    bodies = []
    for _ in range(ABORTED_TRANSFERS):
        asked = question(prefill, APIS[0], streamed=False, words=10)
        to_prefill = {**asked.body, "max_tokens": 1, "kv_transfer_params": {"do_remote_decode": True}}
        transfer = ask(prefill.address, asked.path, to_prefill)["kv_transfer_params"]
        bodies.append({**asked.body, "kv_transfer_params": transfer})
    before = total(decode, "nixl_bytes_transferred_sum")

    stall(decode)
    try:
        with ThreadPoolExecutor(len(bodies)) as pool:
            for body in bodies:
                pool.submit(call, decode.address, APIS[0], body, timeout=3)
        time.sleep(3)
    finally:
        decode.signal(signal.SIGCONT)

    # The metrics are updated with the next answer.
    asked.text(decode.address)
    return total(decode, "nixl_bytes_transferred_sum") > before


def vllm_deaths(run: Run) -> None:
    """One death meets requests at every step: generating, handed over and not yet read, and in prefill."""
    prefill, decode = run.engines
    start(run)

    def has_answered(count: float) -> Callable[[], bool]:
        return lambda: total(prefill, "request_success_total") >= count

    for when, death in [("frozen", signal.SIGSTOP), ("killed", signal.SIGKILL)]:
        prefill.signal(signal.SIGCONT)
        run.wait_until_up(prefill)
        generating = question(prefill, APIS[0], streamed=True, reply=20)
        handed = [question(prefill, path, streamed=path != APIS[0], words=10) for path in APIS]
        computing = question(prefill, APIS[0], streamed=True, words=100)
        for asked in handed:
            asked.text(prefill.address)
        with ThreadPoolExecutor(8) as pool:
            sent = [(generating, pool.submit(generating.text))]
            wait_for("a running request", lambda: total(decode, "num_requests_running") > 0, pause=0.05)
            count = total(prefill, "request_success_total") + len(handed)
            stall(decode)
            try:
                sent += [(asked, pool.submit(asked.text)) for asked in handed]
                wait_for("the hand-overs", has_answered(count), pause=0.05)
                sent.append((computing, pool.submit(computing.text)))
                time.sleep(0.1)
                prefill.signal(death)
            finally:
                decode.signal(signal.SIGCONT)
            wait_for("the death is known", lambda: run.front_end.state(prefill) != "up", pause=0.05)
            known_at = time.monotonic()
        took = time.monotonic() - known_at
        alone = expect_right(run, when, sent)
        run.notes.append(f"{when}: {len(sent)} answers {took:.1f} s after it was known; one engine takes {alone:.1f} s")
        run.expect(took <= alone + SECONDS_AFTER_A_DEATH, f"{when}: the answers came too late")


SCENARIOS = {
    f"vllm-apart-{name}": Scenario(("vllm-prefill", "vllm-decode"), play)
    for name, play in [("routes", vllm_routes), ("lease", vllm_lease), ("deaths", vllm_deaths)]
}
