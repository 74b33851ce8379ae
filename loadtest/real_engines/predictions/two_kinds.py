"""The quickstart's pool: one vLLM and one SGLang. They differ in their block size, and in how they render a chat."""

from loadtest.harness.processes import Server
from loadtest.harness.traffic import Turn
from loadtest.real_engines.predictions.scenarios import Run, Scenario

ENGINES = ("readme-vllm", "readme-sglang")
REQUESTS_MIN = 32
# For each engine.
FURTHER_REQUESTS_MAX = 128


def readme_pair(run: Run, *, envoy: bool = False) -> None:
    endpoints = [word for engine in run.engines for word in ("--endpoint", engine.address)]
    run.front_end.start(envoy=envoy, engine_flags=["--private", *endpoints])
    run.traffic.has_text_parts = True
    turns = run.traffic.turns

    run.traffic.send(REQUESTS_MIN)

    # SGLang's pages of one token match the first tokens of any chat, so it may get all new ones.
    for engine, other in zip(run.engines, reversed(run.engines), strict=True):
        run.front_end.pool("drain", other.address)
        turns_max = len(turns) + FURTHER_REQUESTS_MAX
        while not has_continued_a_chat(engine, turns) and len(turns) < turns_max:
            run.traffic.send(4)
        run.front_end.pool("add", other.address)
        run.expect(has_continued_a_chat(engine, turns), f"no chat with text parts and tools had a hit at {engine.name}")

    run.expect_exact("two kinds", turns)
    for turn in turns:
        length = run.front_end.decision(turn.request_id)["prompt_tokens"]
        run.expect(length == turn.usage.prompt_tokens, f"a prompt of {length} tokens was predicted: {turn}")
    for engine in run.engines:
        run.notes.append(f"{engine.name} got {sum(turn.engine == engine.address for turn in turns)} requests")
    run.expect_no_findings("at the end")


def has_continued_a_chat(engine: Server, turns: list[Turn]) -> bool:
    chats = [turn for turn in turns if turn.engine == engine.address and turn.api == "chat" and turn.has_tools]
    return any(turn.previous and turn.is_hit and not (turn.has_moved or turn.missed_its_prefix) for turn in chats)


SCENARIOS = {
    "readme-pair": Scenario(ENGINES, readme_pair),
    "readme-pair-envoy": Scenario(ENGINES, lambda run: readme_pair(run, envoy=True)),
}
