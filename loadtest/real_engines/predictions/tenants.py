"""One tenant guesses another's prompts, at a real engine: directly, and through a peer cluster."""

import secrets
import time
import uuid
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from loadtest.harness.conversations import REPLY_TOKENS, Usage, text
from loadtest.harness.engines import TENANT_ENGINES
from loadtest.harness.front_end import CLIENTS, ENTRY_CLIENTS
from loadtest.harness.model import MODEL
from loadtest.harness.processes import ask, call
from loadtest.harness.traffic import SECONDS_BETWEEN_TURNS
from loadtest.real_engines.predictions.scenarios import Run, Scenario

GUESSES = 100
# Enough to show that a right guess would be noticed.
GUESSES_WITHOUT_ISOLATION = 10
PROMPT_WORDS = 70
OWNER, GUESSER, PEER = (f"sk-{secrets.token_hex(16)}" for _ in range(3))


@dataclass(frozen=True)
class Api:
    path: str
    body: Callable[[str], dict[str, object]]
    usage: Callable[[Any], Usage]


def chat_body(prompt: str) -> dict[str, object]:
    return {"messages": [{"role": "user", "content": prompt}], "max_tokens": REPLY_TOKENS}


def openai_usage(answer: Any) -> Usage:
    usage = answer["usage"]
    return Usage(usage["prompt_tokens"], (usage.get("prompt_tokens_details") or {}).get("cached_tokens", 0))


def responses_usage(answer: Any) -> Usage:
    return Usage(answer["usage"]["input_tokens"], answer["usage"]["input_tokens_details"]["cached_tokens"])


def messages_usage(answer: Any) -> Usage:
    usage = answer["usage"]
    cached = usage.get("cache_read_input_tokens") or 0
    return Usage(usage["input_tokens"] + cached + (usage.get("cache_creation_input_tokens") or 0), cached)


COMMON_APIS = [
    Api("/v1/completions", lambda prompt: {"prompt": prompt, "max_tokens": REPLY_TOKENS}, openai_usage),
    Api("/v1/chat/completions", chat_body, openai_usage),
    Api("/v1/responses", lambda prompt: {"input": prompt, "max_output_tokens": REPLY_TOKENS}, responses_usage),
    Api("/v1/messages", chat_body, messages_usage),
]
SGLANG_GENERATE = Api(
    "/generate",
    lambda prompt: {"text": prompt, "sampling_params": {"max_new_tokens": REPLY_TOKENS}},
    lambda answer: Usage(answer["meta_info"]["prompt_tokens"], answer["meta_info"]["cached_tokens"]),
)


@dataclass(frozen=True)
class Round:
    """Counts of requests."""

    hits: int
    exact: int


def tenants(run: Run, apis: list[Api]) -> None:
    keys = run.front_end.file("keys", f"{OWNER} tenant=owner\n{GUESSER} tenant=guesser\n{PEER} peer=entry\n")
    flags = ["--endpoint", run.engines[0].address, "--keys", str(keys), "--set=epp.scorer_timeout=10s"]
    flags.append("--set=epp.serve.decision_timeout=20s")

    run.front_end.start(engine_flags=[*flags, "--set=gateway.tenant_isolation=false"])
    prompts = new_prompts(apis, GUESSES_WITHOUT_ISOLATION)
    send_round(run, CLIENTS, OWNER, prompts)
    confirmed = send_round(run, CLIENTS, GUESSER, prompts).hits
    run.notes.append(f"without isolation: {confirmed} of {len(prompts)} right guesses were confirmed")
    run.expect(confirmed == len(prompts), "a right guess would not be noticed")
    run.front_end.stop()

    run.front_end.start(engine_flags=flags)
    run.front_end.start_entry_cluster(run.front_end.file("peer-key", PEER), ["--keys", str(keys)])
    guess(run, "directly", CLIENTS, new_prompts(apis, GUESSES))
    guess(run, "through a peer", ENTRY_CLIENTS, new_prompts(apis, GUESSES))
    run.expect_no_findings("after the guesses")

    body = {"model": MODEL, "input": text(5), "max_output_tokens": REPLY_TOKENS}
    stored = ask(ENTRY_CLIENTS, "/v1/responses", body, key=OWNER)["id"]
    check_stored_response(run, "through a peer", ENTRY_CLIENTS, stored)
    run.front_end.stop()
    run.front_end.start(engine_flags=flags)
    check_stored_response(run, "after a restart", CLIENTS, stored)


def new_prompts(apis: list[Api], count: int) -> list[tuple[Api, str]]:
    return [(apis[number % len(apis)], f"{uuid.uuid4().int} {text(PROMPT_WORDS)}") for number in range(count)]


def guess(run: Run, way: str, gateway: str, prompts: list[tuple[Api, str]]) -> None:
    """The owner's first round is always direct, so a later hit shows that both clusters use the same salt."""
    first = send_round(run, CLIENTS, OWNER, prompts)
    guesses = send_round(run, gateway, GUESSER, prompts)
    repeats = [send_round(run, gateway, key, prompts) for key in (OWNER, GUESSER)]

    count = len(prompts)
    own_hits = sum(repeat.hits for repeat in repeats)
    exact = sum(each.exact for each in [first, guesses, *repeats])
    run.notes.append(
        f"{way}: {guesses.hits} of {count} right guesses were confirmed, {own_hits} of {2 * count} repeats "
        f"were hits, and {exact} of {4 * count} predictions were exact"
    )
    run.expect(guesses.hits == 0, f"{way}: a guess was confirmed")
    run.expect(own_hits == 2 * count, f"{way}: a tenant lost its own hits")


def send_round(run: Run, gateway: str, key: str, prompts: list[tuple[Api, str]]) -> Round:
    """A hit has half of its prompt cached. All chats of a tenant share the first tokens of their template."""
    hits = exact = 0
    for api, prompt in prompts:
        request_id = uuid.uuid4().hex[:12]
        body = {"model": MODEL, **api.body(prompt)}
        usage = api.usage(ask(gateway, api.path, body, key=key, headers={"x-request-id": request_id}))
        predicted = run.front_end.decision(request_id)["result"].get("predicted_tokens")

        hits += 2 * usage.cached_tokens >= usage.prompt_tokens
        exact += predicted == usage.cached_tokens
        run.expect(predicted == usage.cached_tokens, f"{api.path} at {gateway}: predicted {predicted}, got {usage}")

    time.sleep(SECONDS_BETWEEN_TURNS)
    return Round(hits, exact)


def check_stored_response(run: Run, when: str, gateway: str, stored: str) -> None:
    following = {"model": MODEL, "input": text(5), "max_output_tokens": REPLY_TOKENS, "previous_response_id": stored}

    for key, expected in [(OWNER, 200), (GUESSER, 403)]:
        for path, body in [
            (f"/v1/responses/{stored}", None),
            ("/v1/responses", following),
            ("/v1/responses", following | {"stream": True}),
        ]:
            status, answer = call(gateway, path, body, key=key)
            is_right = status == expected and (status != 200 or f'"{stored}"' in answer)
            run.expect(is_right, f"{when}: {path} answered {status}, expected {expected}: {answer[:300]}")


SCENARIOS = {
    "tenants-vllm": Scenario((TENANT_ENGINES[0],), lambda run: tenants(run, COMMON_APIS)),
    "tenants-sglang": Scenario((TENANT_ENGINES[1],), lambda run: tenants(run, [*COMMON_APIS, SGLANG_GENERATE])),
}
