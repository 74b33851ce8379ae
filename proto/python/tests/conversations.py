"""60 conversations of 6 turns by 16 users. Four engines have room for two fifths of their tokens."""

import base64
import json
import random
import re
import threading
import unittest
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import cache
from typing import Any

from fleet import MODEL, MODEL_FILES, Atlas, call, start_engines

CONVERSATIONS, TURNS, USERS = 60, 6, 16
REQUESTS = CONVERSATIONS * TURNS
ENGINES, SPEED = 4, 5


@cache
def words() -> list[str]:
    vocabulary = json.loads((MODEL_FILES / "tokenizer.json").read_text())["model"]["vocab"]
    return [token[1:] for token in vocabulary if re.fullmatch("Ġ[a-z]{3,}", token)]


def text(tokens: int, seed: object) -> str:
    return " ".join(random.Random(str(seed)).choices(words(), k=tokens))


def chat(seed: object) -> dict[str, Any]:
    return {"model": MODEL, "max_tokens": 4, "messages": [{"role": "user", "content": text(400, seed)}]}


def picture(seed: object, size: int = 30_000) -> dict[str, Any]:
    data = base64.b64encode(random.Random(str(seed)).randbytes(size)).decode()
    return {"type": "image_url", "image_url": {"url": f"data:image/png;base64,{data}"}}


def talk(name: str, send: Callable[[dict[str, Any]], Any], half_way: Callable[[], None] = lambda: None) -> float:
    """Returns the percentage of prompt tokens that engines found in their caches. A failed request is raised."""
    system = {"role": "system", "content": text(500, "system")}
    histories = [[system] for _ in range(CONVERSATIONS)]
    locks = [threading.Lock() for _ in range(CONVERSATIONS)]
    shuffled = random.Random(1)
    order = [number for _ in range(TURNS) for number in shuffled.sample(range(CONVERSATIONS), CONVERSATIONS)]

    def turn(position: int) -> Any:
        if position == REQUESTS // 2:
            half_way()
        with locks[order[position]]:
            messages = histories[order[position]]
            messages.append({"role": "user", "content": text(2200 if len(messages) == 1 else 200, position)})
            answer = send({"model": MODEL, "max_tokens": 32, "messages": messages})
            messages.append({"role": "assistant", "content": answer["choices"][0]["message"]["content"]})
            return answer["usage"]

    with ThreadPoolExecutor(USERS) as users:
        usages = list(users.map(turn, range(REQUESTS)))
    cached: int = sum((usage.get("prompt_tokens_details") or {}).get("cached_tokens") or 0 for usage in usages)
    total: int = sum(usage["prompt_tokens"] for usage in usages)
    print(f"\n{name}: {100 * cached / total:.1f} % of {total} prompt tokens cached, no request failed", flush=True)
    return 100 * cached / total


def through_gateway(test: unittest.TestCase) -> float:
    atlas = Atlas(test, *start_engines(test, ENGINES, SPEED))
    return talk("kvatlas gateway", lambda body: call(f"{atlas.gateway}/v1/chat/completions", body))
