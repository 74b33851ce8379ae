"""The quickstart's engine commands as they are printed, so with the defaults that the other scenarios replace."""

import time

from loadtest.harness.conversations import APIS, Conversation, text
from loadtest.harness.model import MODEL
from loadtest.harness.traffic import SECONDS_BETWEEN_TURNS
from loadtest.real_engines.predictions.scenarios import Run, Scenario

CONVERSATIONS_PER_API = 4
# More than two of vLLM's default blocks, which have 128 tokens on CPUs.
SYSTEM_WORDS = 300


def quickstart(run: Run) -> None:
    run.front_end.start()
    conversations = [Conversation(api, MODEL, False, text(SYSTEM_WORDS)) for api in APIS * CONVERSATIONS_PER_API]

    first_turns = list(map(run.traffic.send_turn, conversations))
    time.sleep(SECONDS_BETWEEN_TURNS)
    second_turns = list(map(run.traffic.send_turn, conversations, first_turns))

    run.expect_exact("quickstart", run.traffic.turns)
    run.expect_used("hits", [turn for turn in second_turns if turn.is_hit], run.engines)
    run.expect_no_findings("at the end")


SCENARIOS = {"quickstart": Scenario(("quickstart-vllm", "quickstart-sglang"), quickstart)}
