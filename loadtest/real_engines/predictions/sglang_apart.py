"""SGLang with disaggregated prefill. Its decode engine cannot compute a prompt, so a right answer shows a transfer."""

import json
import re
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from loadtest.harness.engines import BOOTSTRAP_PORT, CLOSED_PORT
from loadtest.harness.front_end import CLIENTS
from loadtest.harness.model import MODEL
from loadtest.harness.processes import ask, call, wait_for
from loadtest.real_engines.predictions.apart import APIS, question, start, total
from loadtest.real_engines.predictions.scenarios import Run, Scenario
from loadtest.real_engines.predictions.steady import expect_answers, steady_questions

PROMPT = "The capital of France is"
REPLY_TOKENS = 3
FAILURES_TO_AVOID_A_PAIR = 2
SECONDS_BETWEEN_PROBES = 8
SECONDS_OF_AVOIDING = 30


def working(run: Run) -> None:
    first, second, decode = run.engines
    start(run, str(BOOTSTRAP_PORT))
    for path in (*APIS, "/generate"):
        asked = question(decode, path, streamed=False, reply=12)
        whole = asked.text()
        asked.body["stream"] = True
        streamed = asked.text()
        is_right = (
            whole and whole == streamed and ("completions" not in path or "chat" in path or asked.secret in whole)
        )
        run.expect(is_right, f"{path}: {whole!r}, and streamed {streamed!r}; the number is {asked.secret}")
    expect_whole_answers(run)

    turns = run.traffic.send(8, conversations=4)
    run.expect_exact("conversations", turns)
    run.expect_no_findings("after the conversations")

    questions = [question(decode, APIS[0], streamed=bool(number % 2), words=60) for number in range(4)]
    with ThreadPoolExecutor() as pool:
        texts = [pool.submit(asked.text) for asked in questions]
        time.sleep(0.5)
        first.stop()
    for asked, text in zip(questions, texts, strict=True):
        run.expect(asked.secret in text.result(), f"after a kill: {text.result()!r} in place of {asked.secret}")

    second.stop()
    status, said = call(CLIENTS, APIS[0], questions[0].body)
    run.expect(status == 503, f"without a prefill engine: {status} {said[:200]}")


def expect_whole_answers(run: Run) -> None:
    """Only the prefill engine has the prompt's log probabilities. The client gets them, or a refusal."""
    ids = ask(run.engines[-1].address, "/tokenize", {"model": MODEL, "prompt": PROMPT})["tokens"]
    sampling = {"max_new_tokens": REPLY_TOKENS, "ignore_eos": True}
    generate = {"input_ids": ids, "sampling_params": sampling, "return_logprob": True, "logprob_start_len": 0}
    completion = {"model": MODEL, "prompt": PROMPT, "max_tokens": REPLY_TOKENS, "ignore_eos": True}

    for streamed in (False, True):
        form = "streamed" if streamed else "unstreamed"
        if events := answer_unless_refused(run, f"/generate, {form}", "/generate", generate | {"stream": streamed}):
            # As from a whole engine, the last event repeats the log probabilities of the earlier ones.
            found = [entry[1] for entry in events[-1]["meta_info"]["input_token_logprobs"]]
            run.expect(found == ids, f"/generate, {form}: log probabilities of the tokens {found}, not of {ids}")

        echo = completion | {"echo": True, "logprobs": 2, "stream": streamed}
        if events := answer_unless_refused(run, f"echo, {form}", APIS[0], echo):
            parts = [choice["logprobs"] for event in events for choice in event["choices"] if choice.get("logprobs")]
            tokens = [token for part in parts for token in part["tokens"]]
            numbers = [number for part in parts for number in part["token_logprobs"]]
            is_whole = "".join(tokens[: len(ids)]) == PROMPT and len(tokens) == len(numbers) == len(ids) + REPLY_TOKENS
            run.expect(is_whole, f"echo, {form}: {len(numbers)} log probabilities, of the tokens {tokens}")

        status, said = call(CLIENTS, APIS[0], completion | {"n": 2, "stream": streamed})
        run.expect(status == 400 and re.search(r"\bn\b", said), f"n: 2, {form}: {status} {said[:200]}")


def answer_unless_refused(run: Run, name: str, path: str, body: object) -> list[Any]:
    """The events of a stream, or the answer as one event. None of them if the request is refused."""
    status, said = call(CLIENTS, path, body)
    if status == 200:
        events = [line.removeprefix("data: ") for line in said.splitlines() if line.startswith("data: {")]
        return [json.loads(event) for event in events or [said]]

    run.notes.append(f"{name}: {status} {said[:300]}")
    has_reason = re.search("logprob|log probabilit", said, re.IGNORECASE)
    run.expect(status == 400 and has_reason, f"{name}: neither an answer nor a refusal with the reason")
    return []


def unreachable(run: Run) -> None:
    """The first prefill engine answers HTTP, but the decode engine is sent to a bootstrap port that is closed."""
    broken, _, decode = run.engines
    start(run, str(CLOSED_PORT))

    def tries() -> float:
        return total(broken, f'http_requests_total.*endpoint="{APIS[0]}"')

    # The decode engine gives up after 15 s. Without salts, the cached prefix would keep all questions at the good pair.
    enough = tries() + FAILURES_TO_AVOID_A_PAIR
    with steady_questions(run, seconds_between=1, salted=True) as sent:
        wait_for("two tries of the broken pair", lambda: tries() >= enough, pause=0.5)
    expect_answers(run, "until the pair has failed twice", sent)

    before = tries()
    with steady_questions(run, seconds_between=2, salted=True) as sent:
        time.sleep(SECONDS_OF_AVOIDING)
        probes = tries() - before
        run.expect_finding("while the pair is avoided", re.escape(broken.address), "transfer")
    expect_answers(run, "while the pair is avoided", sent)

    run.notes.append(f"{probes:.0f} tries of the broken pair in {SECONDS_OF_AVOIDING} s")
    run.expect(probes <= SECONDS_OF_AVOIDING // SECONDS_BETWEEN_PROBES, "the broken pair is not avoided")
    state = run.front_end.state(decode)
    run.expect(state == "up", f"the decode engine is {state}, although it works with the other prefill engine")


ENGINES = ("sglang-prefill-a", "sglang-prefill-b", "sglang-decode")
SCENARIOS = {"sglang-apart-unreachable": Scenario(ENGINES, unreachable), "sglang-apart": Scenario(ENGINES, working)}
