"""Conversations about this repository's manual and code. Tokenizers that agree on plain words may differ on these."""

import random
import time
from collections.abc import Sequence

from loadtest.harness.conversations import APIS, Conversation
from loadtest.harness.install import REPOSITORY
from loadtest.harness.model import MODEL
from loadtest.harness.traffic import SECONDS_BETWEEN_TURNS
from loadtest.real_engines.predictions.scenarios import Run, Scenario

PASSAGE_CHARACTERS = 500
# Files, and whether their lines are numbered, as coding agents send them.
SOURCES = (
    ("docs/guides/*/*.md", False),
    ("scorer/server/src/*.rs", True),
    ("loadtest/real_engines/predictions/*.py", False),
)
# A busy machine then decides as an idle one.
PATIENCE = ("--set=epp.scorer_timeout=10s", "--set=epp.serve.decision_timeout=20s")


def passage(pattern: str, is_numbered: bool) -> str:
    lines = random.choice(sorted(REPOSITORY.glob(pattern))).read_text().splitlines()
    if is_numbered:
        lines = [f"{number:6}\t{line}" for number, line in enumerate(lines, start=1)]

    whole = "\n".join(lines)
    start = random.randint(0, max(0, len(whole) - PASSAGE_CHARACTERS))
    return whole[start : start + PASSAGE_CHARACTERS]


def converse(run: Run, apis: Sequence[str]) -> None:
    for api in apis:
        conversations = [Conversation(api, MODEL, False, passage(*source)) for source in SOURCES]
        first = [run.traffic.send_turn(conversation) for conversation in conversations]
        time.sleep(SECONDS_BETWEEN_TURNS)
        second = list(map(run.traffic.send_turn, conversations, first))

        run.expect_exact(api, first + second)
        run.expect(all(turn.is_hit for turn in second), f"{api}: a second turn had no hit")


def same_tokenizer(run: Run) -> None:
    run.front_end.start()
    converse(run, APIS)
    run.expect_no_findings("at the end")


def other_tokenizer_class(run: Run) -> None:
    """The published `tokenizer_class` overrides tokenizer.json. Probes must find that, and the engine tokenize."""
    run.front_end.start(engine_flags=["--endpoint", run.engines[0].address, *PATIENCE])
    run.expect_finding("before the first request", "prose and code", seconds=60)
    converse(run, ("chat", "completions"))


SCENARIOS = {
    "vllm-real-text": Scenario(("vllm-a",), same_tokenizer),
    "sglang-real-text": Scenario(("sglang-a",), same_tokenizer),
    "vllm-tokenizer-class": Scenario(("vllm-published",), other_tokenizer_class),
}
