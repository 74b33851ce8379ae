"""Tells which weights have answered a request, by comparing its log probabilities with those of Transformers."""

import json
import random
import threading
import time
import uuid
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any

from loadtest.harness.front_end import CLIENTS, OPERATORS
from loadtest.harness.model import ADAPTED_MODULE, ADAPTER_FILE
from loadtest.harness.processes import ask, call

# Two whole blocks of vLLM, and a rest that is computed each time.
PROMPT_TOKENS = 70
REPLY_TOKENS = 6
# For each log probability. It allows for rounding, which differs between the engines and Transformers.
TOLERANCE = 0.002
CLIENTS_AT_ONCE = 4
SECONDS_BETWEEN_REQUESTS = 0.1
# The outcomes besides the name of a version.
FAILED, ABORTED, UNKNOWN = "failed", "aborted", "unknown output"

Prompt = tuple[int, ...]


@dataclass(frozen=True)
class Version:
    """The folders of the weights that can answer."""

    model: Path
    adapter: Path | None = None


@dataclass(frozen=True)
class Answer:
    request_id: str
    model: str
    prompt: Prompt
    status: int
    text: str
    # Known if the client has chosen the engine.
    engine: str | None = None

    @property
    def cached_tokens(self) -> int:
        details = json.loads(self.text)["usage"].get("prompt_tokens_details")
        return details["cached_tokens"] if details else 0

    def outcome(self, versions: Mapping[str, Version]) -> str:
        """The name of the version that has answered. Blocks of one version in another give `UNKNOWN`."""
        if self.status != 200:
            return FAILED
        choice = json.loads(self.text)["choices"][0]
        if choice["finish_reason"] == "abort":
            return ABORTED

        seen = choice["logprobs"]["token_logprobs"]
        for name, version in versions.items():
            pairs = zip(seen, log_probabilities(version, self.prompt), strict=True)
            if all(abs(value - expected) < TOLERANCE for value, expected in pairs):
                return name
        return UNKNOWN


Client = Callable[[str, Prompt], Answer]


def new_prompts(count: int) -> list[Prompt]:
    return [tuple(random.choices(range(100, 40_000), k=PROMPT_TOKENS)) for _ in range(count)]


def complete(address: str, model: str, prompt: Prompt) -> Answer:
    request_id = uuid.uuid4().hex
    body = {"model": model, "prompt": prompt, "max_tokens": REPLY_TOKENS, "ignore_eos": True}
    body |= {"temperature": 0, "logprobs": 1}
    status, text = call(address, "/v1/completions", body, headers={"x-request-id": request_id})
    return Answer(request_id, model, prompt, status, text, engine=None if address == CLIENTS else address)


def through_proxy(model: str, prompt: Prompt) -> Answer:
    """The proxy is the gateway or Envoy."""
    return complete(CLIENTS, model, prompt)


def by_pick(model: str, prompt: Prompt) -> Answer:
    status, text = call(OPERATORS, "/v1/pick", {"model": model, "tokens": prompt})
    if status != 200:
        return Answer("", model, prompt, status, text)

    pick = json.loads(text)
    answer = complete(pick["endpoints"][0]["address"], pick["model"], prompt)
    ending = {"event": "done"} if answer.status == 200 else {"event": "failed", "status": answer.status}
    ask(OPERATORS, "/v1/pick/report", {"reports": [{"ticket": pick["ticket"], **ending}]})
    return answer


def send_all(client: Client, model: str, prompts: Sequence[Prompt]) -> list[Answer]:
    with ThreadPoolExecutor(CLIENTS_AT_ONCE) as clients:
        return list(clients.map(lambda prompt: client(model, prompt), prompts))


@contextmanager
def steady_traffic(client: Client, models: Sequence[str]) -> Iterator[dict[str, list[Answer]]]:
    """Each model gets requests from before the block's start until after its end. Yields each model's answers."""
    prompts = new_prompts(CLIENTS_AT_ONCE)
    answers: dict[str, list[Answer]] = {model: [] for model in models}
    has_ended = threading.Event()

    def send(model: str) -> None:
        while not has_ended.wait(SECONDS_BETWEEN_REQUESTS):
            answers[model].append(client(model, random.choice(prompts)))

    with ThreadPoolExecutor(CLIENTS_AT_ONCE) as clients:
        senders = [clients.submit(send, models[number % len(models)]) for number in range(CLIENTS_AT_ONCE)]
        try:
            time.sleep(1)
            yield answers
            # Longer than KVAtlas takes to read the engines' states and models again.
            time.sleep(3)
        finally:
            has_ended.set()
    for sender in senders:
        sender.result()


def outcomes(answers: Sequence[Answer], versions: Mapping[str, Version]) -> Counter[str]:
    return Counter(answer.outcome(versions) for answer in answers)


@cache
def log_probabilities(version: Version, prompt: Prompt) -> list[float]:
    """Those of the most likely reply, computed without a KV cache."""
    import torch

    tokens, values = list(prompt), []
    for _ in range(REPLY_TOKENS):
        logits = reference_model(version)(torch.tensor([tokens]), use_cache=False, logits_to_keep=1).logits
        value, token = logits[0, -1].log_softmax(0).max(0)
        tokens.append(int(token))
        values.append(float(value))
    return values


@cache
def reference_model(version: Version) -> Any:
    # These imports take seconds, which the other scenarios need not wait for.
    import torch
    from safetensors.torch import load_file
    from transformers import LlamaForCausalLM
    from transformers.utils.logging import disable_progress_bar, set_verbosity_error

    torch.set_num_threads(1)
    disable_progress_bar()
    set_verbosity_error()
    model = LlamaForCausalLM.from_pretrained(version.model, dtype=torch.float32).requires_grad_(False)

    if version.adapter:
        weights = load_file(version.adapter / ADAPTER_FILE)
        down, up = (weights[f"base_model.model.{ADAPTED_MODULE}.lora_{letter}.weight"] for letter in "AB")
        model.get_submodule(ADAPTED_MODULE).weight += up @ down
    return model
