"""More agents than the caches hold, without admission by cache and with it."""

import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

import openai

from loadtest.harness.conversations import OPENAI, REPLY_TOKENS, text
from loadtest.harness.model import MODEL
from loadtest.harness.processes import ask
from loadtest.real_engines.predictions.scenarios import Run, Scenario

# Six such conversations fit into the caches of two engines.
AGENTS = 12
FIRST_WORDS = 420
WORDS_OF_A_TURN = 1
TURNS_OF_A_SESSION = 80
SECONDS = 150


@dataclass(frozen=True)
class AgentTurn:
    """Times count from the first try."""

    ended_at: float
    seconds: float
    refusals: int
    cached_share: float


def send_turn(session: str, prompt: str) -> AgentTurn:
    began, refusals = time.monotonic(), 0
    while True:
        try:
            options: openai.types.chat.ChatCompletionStreamOptionsParam = {"include_usage": True}
            chunks = OPENAI.completions.create(
                model=MODEL,
                prompt=prompt,
                max_tokens=REPLY_TOKENS,
                stream=True,
                stream_options=options,
                extra_headers={"x-session-id": session},
            )
            usage = [chunk.usage for chunk in chunks if chunk.usage][-1]
        except openai.RateLimitError as refusal:
            refusals += 1
            time.sleep(int(refusal.response.headers["retry-after"]))
            continue

        details, now = usage.prompt_tokens_details, time.monotonic()
        cached_tokens = (details.cached_tokens or 0) if details else 0
        return AgentTurn(now, now - began, refusals, cached_tokens / usage.prompt_tokens)


def agent(until: float) -> list[AgentTurn]:
    turns: list[AgentTurn] = []
    session = prompt = ""
    while time.monotonic() < until:
        if len(turns) % TURNS_OF_A_SESSION == 0:
            session = uuid.uuid4().hex
            prompt = f"{session} {text(FIRST_WORDS)}"
        prompt += f" {text(WORDS_OF_A_TURN)}"
        turns.append(send_turn(session, prompt))
    return turns


def turns_a_second(run: Run, name: str) -> float:
    until = time.monotonic() + SECONDS
    with ThreadPoolExecutor(AGENTS) as threads:
        agents = [threads.submit(agent, until) for _ in range(AGENTS)]
        time.sleep(SECONDS - 5)
        run.notes += [f"{name}, doctor: {finding}" for finding in run.front_end.findings()]
        turns = [turn for finished in agents for turn in finished.result()]

    in_time = [turn for turn in turns if turn.ended_at < until]
    hits = sum(turn.cached_share for turn in in_time) / len(in_time)
    refused = sum(turn.refusals > 0 for turn in turns) / len(turns)
    run.notes.append(
        f"{name}: {len(in_time) / SECONDS:.2f} turns a second, {hits:.0%} hits, {refused:.1%} refused, "
        f"longest turn {max(turn.seconds for turn in turns):.0f} s"
    )
    return len(in_time) / SECONDS


def admission(run: Run) -> None:
    endpoints = [word for engine in run.engines for word in ("--endpoint", engine.address)]
    run.front_end.start()
    without = turns_a_second(run, "without admission")
    run.expect(any("evict each other" in note for note in run.notes), "doctor did not say that admission would help")
    run.front_end.stop()

    for engine in run.engines:
        ask(engine.address, "/reset_prefix_cache", {})
    run.front_end.start(engine_flags=[*endpoints, "--admit-by-cache"])
    run.expect(turns_a_second(run, "with admission") > without, "admission did not raise the turns a second")


SCENARIOS = {"vllm-admission": Scenario(("vllm-a", "vllm-b"), admission)}
