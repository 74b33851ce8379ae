"""Times the calls of one cell at one server, and checks their answers."""

import gc
import statistics
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field

from loadtest.benchmarks.interfaces.plan import Settings
from loadtest.benchmarks.interfaces.workload import Prompt, Workload

WARM_UP_SECONDS = 0.02
IDLE_SECONDS = 0.6
QUIET_SECONDS = 0.01
QUIET_POLLS_MAX = 3000


class Refusal(Exception):
    """A call has no answer."""


@dataclass
class Answer:
    seconds: float
    # None where the interface does not tell.
    prompt_tokens: int | None = None
    matched_tokens: int | None = None
    # The CPU time of a client library.
    client_seconds: float | None = None
    # Why the answer is not the result of a lookup.
    fallback: str | None = None
    request_id: str = ""


class CpuClock:
    """The CPU time of a process with all its threads, without its idle use."""

    def __init__(self, pid: int) -> None:
        # The value of Linux's clock_getcpuclockid.
        self._clock = (~pid << 3) | 2
        self._idle_share = 0.0

    def read(self) -> float:
        return time.clock_gettime(self._clock) - self._idle_share * time.monotonic()

    def read_when_quiet(self) -> float:
        """Work that follows an answer counts too, such as tokenizing after a timeout."""
        seconds = self.read()
        for _ in range(QUIET_POLLS_MAX):
            time.sleep(QUIET_SECONDS)
            before, seconds = seconds, self.read()
            if seconds - before < QUIET_SECONDS / 10:
                break
        return seconds

    @staticmethod
    def learn_idle_use(clocks: list["CpuClock"]) -> None:
        """Takes the median of three periods, because one may have the rest of the start's work."""
        for clock in clocks:
            clock.read_when_quiet()

        shares = []
        for _ in range(3):
            began, before = time.monotonic(), [clock.read() for clock in clocks]
            time.sleep(IDLE_SECONDS / 3)
            passed = time.monotonic() - began
            shares.append([(clock.read() - start) / passed for clock, start in zip(clocks, before, strict=True)])
        for clock, of_clock in zip(clocks, zip(*shares, strict=True), strict=True):
            clock._idle_share += statistics.median(of_clock)


@dataclass
class Subject:
    """A server, and the way to call it."""

    call: Callable[[Prompt], Answer]
    server: CpuClock
    # Envoy or llm-d's picker.
    proxy: CpuClock | None = None
    # Both add to a cell's answers what only the server knows. The second runs after the interface's last cell.
    complete_at_once: Callable[[list[Answer]], None] = lambda _: None
    complete_later: Callable[[list[Answer]], None] = lambda _: None

    @property
    def clocks(self) -> list[CpuClock]:
        return [self.server, self.proxy] if self.proxy else [self.server]


@dataclass
class Figure:
    """Times are in seconds for one call."""

    cpu: float = 0
    latency: float = 0
    caller_cpu: float | None = None
    answers: list[Answer] = field(default_factory=list)
    # By text, the number of calls. A figure with a problem is not compared.
    problems: Counter[str] = field(default_factory=Counter)

    def check(self, expected_match: int, expected_lengths: list[int | None]) -> None:
        for answer in self.answers:
            if answer.fallback:
                self.problems[f"fallback: {answer.fallback}"] += 1
            elif answer.matched_tokens is not None and answer.matched_tokens < expected_match:
                self.problems[f"wrong: matched {answer.matched_tokens} tokens, not {expected_match}"] += 1

        for answer, length in zip(self.answers, expected_lengths, strict=False):
            if not answer.fallback and None not in (length, answer.prompt_tokens) and answer.prompt_tokens != length:
                self.problems[f"wrong: counted {answer.prompt_tokens} tokens, not {length}"] += 1


def measure(subject: Subject, workload: Workload, turn: str, settings: Settings) -> Figure:
    prompts = workload.prompts(turn, max(workload.input.calls_max, settings.calls_min))
    try:
        warm_up(subject, workload, turn)
        before = [clock.read_when_quiet() for clock in subject.clocks]
        answers = call_in_turn(subject, prompts, settings)
    except Refusal as refusal:
        return Figure(problems=Counter([f"refused: {refusal}"]))

    used = [clock.read_when_quiet() - start for clock, start in zip(subject.clocks, before, strict=True)]
    subject.complete_at_once(answers)

    figure = Figure(used[0] / len(answers), statistics.median(answer.seconds for answer in answers), answers=answers)
    if subject.proxy:
        figure.caller_cpu = used[1] / len(answers)
    elif client_seconds := [answer.client_seconds for answer in answers if answer.client_seconds is not None]:
        figure.caller_cpu = statistics.mean(client_seconds)
    return figure


def warm_up(subject: Subject, workload: Workload, turn: str) -> None:
    """Opens the connection, and fills the token cache as earlier requests would."""
    answers = []
    deadline = time.monotonic() + WARM_UP_SECONDS
    while time.monotonic() < deadline:
        answers.append(subject.call(workload.opening))
    if turn == "next":
        answers.append(subject.call(workload.history))

    # Otherwise a fallback among these calls would count for the timed ones.
    subject.complete_at_once(answers)


def call_in_turn(subject: Subject, prompts: list[Prompt], settings: Settings) -> list[Answer]:
    answers: list[Answer] = []
    deadline = time.monotonic() + settings.seconds

    # A collection among millions of token IDs would count as latency.
    gc.disable()
    try:
        for prompt in prompts:
            answers.append(subject.call(prompt))
            if len(answers) >= settings.calls_min and time.monotonic() > deadline:
                break
    finally:
        gc.enable()
    return answers
