"""Prints the CPU time of `score` for the next turn of a chat of 128,000 tokens, parsed and in bytes. Linux only."""

import json
import re
import statistics
import time
import unittest
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import kvatlas

from fleet import MODEL, REPOSITORY, Atlas, start_engines

TOKENS, MESSAGE_CHARACTERS, TURNS, ROUNDS = 128_000, 2000, 20, 9


def texts() -> Iterator[tuple[str, str]]:
    """Escapes and braces cost time, so the kind of text matters."""
    prose = "".join(page.read_text() for page in sorted(REPOSITORY.glob("docs/**/*.md")))
    yield "words", " ".join(re.findall("[a-z]+", prose))
    yield "Markdown", prose
    yield "code", "".join(script.read_text() for script in sorted(REPOSITORY.glob("loadtest/*/*.py")))


def chat(text: str, length: int) -> dict[str, Any]:
    parts = [text[number * MESSAGE_CHARACTERS :][:MESSAGE_CHARACTERS] for number in range(length)]
    roles = ("user", "assistant")
    return {"messages": [{"role": roles[number % 2], "content": part} for number, part in enumerate(parts)]}


def process_seconds(pid: int) -> float:
    return sum(int(thread.read_text().split()[0]) for thread in Path(f"/proc/{pid}/task").glob("*/schedstat")) / 1e9


def measure(cleanups: unittest.TestCase) -> None:
    atlas = Atlas(cleanups, *start_engines(cleanups, 1))
    one = cleanups.enterContext(kvatlas.Client(atlas.url, timeout=60))
    # With several addresses the client also looks for the conversation.
    two = cleanups.enterContext(kvatlas.Client([atlas.url] * 2, timeout=60))

    def cost(client: kvatlas.Client, bodies: list[Any]) -> tuple[float, float]:
        """Milliseconds a turn, at the caller and at the scorer."""
        client.score(MODEL, chat=bodies[0])
        caller, scorer = time.process_time(), process_seconds(atlas.process.pid)
        for body in bodies[1:]:
            client.score(MODEL, chat=body)
        caller, scorer = time.process_time() - caller, process_seconds(atlas.process.pid) - scorer
        return 1000 * caller / TURNS, 1000 * scorer / TURNS

    for kind, text in texts():
        length = 100 * TOKENS // (one.score(MODEL, chat=chat(text, 100)).prompt_tokens or 1)
        history = chat(text, length - length % 2)["messages"]

        for addresses, client in (("one address", one), ("two addresses", two)):
            costs: dict[str, list[tuple[float, float]]] = {"parsed": [], "bytes": []}
            for number in range(ROUNDS):
                for form, samples in costs.items():
                    questions = [f"{addresses} {form} {number} {turn} {text[:200]}" for turn in range(TURNS + 1)]
                    turns = [{"messages": [*history, {"role": "user", "content": each}]} for each in questions]
                    encoded = [json.dumps(turn, ensure_ascii=False).encode() for turn in turns]
                    samples.append(cost(client, encoded if form == "bytes" else turns))

            medians = {form: list(map(statistics.median, zip(*each, strict=True))) for form, each in costs.items()}
            figures = ", ".join(f"{form} {caller:.1f} + {scorer:.1f}" for form, (caller, scorer) in medians.items())
            ratio = sum(medians["bytes"]) / sum(medians["parsed"])
            print(f"{kind:8} {len(encoded[0]) // 1000} kB, {addresses:13}: {figures} ms (caller + scorer), {ratio:.2f}")


if __name__ == "__main__":
    cleanups = unittest.TestCase()
    try:
        measure(cleanups)
    finally:
        cleanups.doCleanups()
