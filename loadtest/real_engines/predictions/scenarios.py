"""What is tried. Each scenario has a new front end. Its engines keep their caches from earlier scenarios."""

import re
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from loadtest.harness.engines import ADMIN_KEY
from loadtest.harness.front_end import FrontEnd
from loadtest.harness.install import Installation
from loadtest.harness.model import ADAPTER, ALIAS, MODEL, template_with_tools
from loadtest.harness.processes import Failure, Server, ask, call, wait_for
from loadtest.harness.traffic import Traffic, Turn

SECONDS_TO_NOTICE_A_PAUSE = 5
SECONDS_FOR_A_CHANGE_OF_TRUST = 5
REQUESTS_TO_NOTICE_A_WRONG_TEMPLATE = 20
SECONDS_FOR_A_FINDING = 15


@dataclass
class Run:
    installation: Installation
    engines: list[Server]
    front_end: FrontEnd
    traffic: Traffic
    idle_seconds: float
    # llm-d's endpoint picker with the plugin.
    llm_d: Path
    violations: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)

    def expect(self, holds: object, otherwise: str) -> None:
        if not holds:
            self.violations.append(otherwise)

    def expect_exact(self, when: str, turns: list[Turn]) -> None:
        self.violations += [f"{when}: {turn}" for turn in turns if not turn.is_exact]

    def expect_no_findings(self, when: str) -> None:
        self.violations += [f"doctor, {when}: {finding}" for finding in self.front_end.findings()]

    def expect_findings_to_end(self, when: str) -> None:
        with suppress(Failure):
            wait_for("the end of all findings", lambda: not self.front_end.findings(), SECONDS_FOR_A_FINDING, pause=1)
        self.expect_no_findings(when)

    def expect_finding(self, when: str, *patterns: str, seconds: float = SECONDS_FOR_A_FINDING) -> None:
        """Waits for a finding that matches all patterns."""
        deadline = time.monotonic() + seconds
        while True:
            findings = self.front_end.findings()
            is_found = any(all(re.search(pattern, found, re.IGNORECASE) for pattern in patterns) for found in findings)
            if is_found or time.monotonic() > deadline:
                break
            time.sleep(1)

        self.notes += [f"doctor, {when}: {finding}" for finding in findings]
        self.expect(is_found, f"doctor, {when}: no finding with {' and '.join(patterns)}")

    def expect_used(self, when: str, turns: list[Turn], engines: list[Server]) -> None:
        used, expected = {turn.engine for turn in turns}, {engine.address for engine in engines}
        self.expect(used == expected, f"{when}: requests went to {sorted(used)}, expected {sorted(expected)}")

    def wait_until_up(self, engine: Server) -> None:
        wait_for(f"{engine.name} is up in the pool", lambda: self.front_end.state(engine) == "up")

    def wait_for_trust(self, engine: Server, trust: str) -> None:
        what = f"{engine.name} is {trust}"
        wait_for(what, lambda: self.front_end.trust(engine) == trust, SECONDS_FOR_A_CHANGE_OF_TRUST)


def conversations(run: Run) -> None:
    run.front_end.start()
    run.expect_no_findings("before the first request")
    turns = run.traffic.send(120, conversations=16)
    run.expect_exact("conversations", turns)
    run.expect_used("conversations", turns, run.engines)
    run.expect(any(turn.missed_its_prefix for turn in turns), "no prefix was evicted, so evictions were not tried")
    run.expect_no_findings("at the end")


def front_end_restart(run: Run, *, envoy: bool = False) -> None:
    run.front_end.start(envoy=envoy)
    run.expect_exact("before the restart", run.traffic.send(16))
    run.front_end.stop()
    run.front_end.start(envoy=envoy)
    run.expect_exact("after the restart", run.traffic.send(24))
    run.expect_no_findings("at the end")


def engine_restart(run: Run) -> None:
    restarted, *others = run.engines
    run.front_end.start()
    run.expect_exact("before the restart", run.traffic.send(16))

    restarted.stop()
    run.expect_exact("while the engine is down", run.traffic.send(4))
    run.wait_for_trust(restarted, "suspect")

    restarted.start()
    restarted.wait_until_ready()
    run.wait_until_up(restarted)
    # The old blocks stay listed, as suspect, until the ingestor has noticed the restart.
    run.wait_for_trust(restarted, "exact")

    turns = run.traffic.send(30, conversations=12)
    run.expect_exact("after the restart", turns)
    run.expect_used("after the restart", turns, [restarted, *others])
    run.expect_no_findings("at the end")


def pause(run: Run, *, envoy: bool = False) -> None:
    paused, *others = run.engines
    is_vllm = paused.name.startswith("vllm")
    routes = ("/pause", "/resume") if is_vllm else ("/pause_generation", "/continue_generation")
    run.front_end.start(envoy=envoy)
    run.expect_exact("before the pause", run.traffic.send(8))
    ask(paused.address, routes[0], {}, key=ADMIN_KEY)
    try:
        wait_for(
            "the paused engine is asleep", lambda: run.front_end.state(paused) == "asleep", SECONDS_TO_NOTICE_A_PAUSE
        )
        turns = run.traffic.send(4)
        run.expect_exact("during the pause", turns)
        run.expect_used("during the pause", turns, others)
    finally:
        ask(paused.address, routes[1], {}, key=ADMIN_KEY)
    run.wait_until_up(paused)
    turns = run.traffic.send(16, conversations=16)
    run.expect_used("after the pause", turns, run.engines)

    # vLLM publishes the reset of a pause only with its next request. A pause may also keep the cache, so no router
    # can know what that one request finds.
    first = next((turn for turn in turns if turn.engine == paused.address), None)
    if is_vllm and first and first.predicted_tokens and first.usage.cached_tokens == 0:
        run.notes.append(f"vLLM had not published its reset yet: {first}")
        turns.remove(first)
    run.expect_exact("after the pause", turns)


def names(run: Run) -> None:
    """A second name, an adapter of both engines, and an adapter that one engine loads while KVAtlas runs."""
    run.front_end.start()
    engine, late = run.engines[0], f"late-{time.time_ns()}"
    path = next(card["root"] for card in ask(engine.address, "/v1/models")["data"] if card["id"] == ADAPTER)
    ask(engine.address, "/v1/load_lora_adapter", {"lora_name": late, "lora_path": path})
    try:
        wait_for("the pool lists the adapter", lambda: late in run.front_end.listing(engine)["models"])
        run.expect_exact("names", run.traffic.send(27, conversations=9, models=[ALIAS, ADAPTER, late]))
    finally:
        ask(engine.address, "/v1/unload_lora_adapter", {"lora_name": late})
    run.expect_no_findings("at the end")


def ranks(run: Run) -> None:
    """vLLM 0.32 ignores the rank of a request to /v1/responses, so only what all ranks hold can be predicted there."""

    def prompt_tokens() -> list[float]:
        page = call(run.engines[0].address, "/metrics")[1]
        return [float(count) for count in re.findall(r"^vllm:prompt_tokens_total\{.*\} (\S+)$", page, re.MULTILINE)]

    run.front_end.start()
    before = prompt_tokens()
    turns = run.traffic.send(40)
    run.expect_exact("ranks", [turn for turn in turns if turn.api != "responses"])
    for turn in turns:
        if turn.api == "responses":
            run.expect((turn.predicted_tokens or 0) <= turn.usage.cached_tokens, f"too much was predicted: {turn}")

    computed = [round(now - then) for now, then in zip(prompt_tokens(), before, strict=True)]
    run.notes.append(f"prompt tokens of each rank: {computed}")
    run.expect(len(computed) == 2 and min(computed) > 0, "a rank was not used")

    run.expect_finding("at the end", "rank", r"upgrade|0\.3[3-5]")
    run.expect(len(run.front_end.findings()) <= 1, "doctor has more than one finding")


def wrong_template(run: Run) -> None:
    run.front_end.start(template=f"This line is not in the engines' template of {MODEL}.\n{template_with_tools()}")
    # With wrong tokens a conversation is known only by its text, and only from 256 bytes on.
    run.traffic.system_words = 70
    found: list[str] = []
    while not found and len(run.traffic.turns) < REQUESTS_TO_NOTICE_A_WRONG_TEMPLATE:
        run.traffic.send(1, conversations=6)
        found = [finding for finding in run.front_end.findings() if re.search("token|template", finding)]
    run.expect(found, f"no finding within {REQUESTS_TO_NOTICE_A_WRONG_TEMPLATE} requests")
    run.notes += [f"after {len(run.traffic.turns)} requests: {finding}" for finding in found]
    run.traffic.send(30 - len(run.traffic.turns), conversations=6)

    # A spill is no violation: the router found the prefix, and chose an engine with a lower cost.
    moved = [turn for turn in run.traffic.turns if turn.has_moved and turn.reason != "spill"]
    run.violations += [f"a conversation was not found at its engine: {turn}" for turn in moved]


@dataclass(frozen=True)
class Scenario:
    engines: tuple[str, ...]
    play: Callable[[Run], None]


def scenarios_of(kind: str, own: dict[str, Callable[[Run], None]]) -> dict[str, Scenario]:
    common: dict[str, Callable[[Run], None]] = {
        "conversations": conversations,
        "gateway-restart": front_end_restart,
        "envoy-restart": lambda run: front_end_restart(run, envoy=True),
        "engine-restart": engine_restart,
        "pause": pause,
        "envoy-pause": lambda run: pause(run, envoy=True),
        "wrong-template": wrong_template,
    }
    return {f"{kind}-{name}": Scenario((f"{kind}-a", f"{kind}-b"), play) for name, play in (common | own).items()}


VLLM_SCENARIOS = scenarios_of("vllm", {"names": names})
OTHER_SCENARIOS = {"vllm-ranks": Scenario(("vllm-ranks",), ranks), **scenarios_of("sglang", {})}
