"""Joins each interface's caller with the processes that serve it."""

import re
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial

from loadtest.benchmarks.interfaces import grpc_callers, http_callers
from loadtest.benchmarks.interfaces.servers import Launcher, Started
from loadtest.benchmarks.interfaces.timing import Answer, Subject
from loadtest.benchmarks.interfaces.tools import Tools
from loadtest.benchmarks.interfaces.workload import Prompt
from loadtest.harness.processes import ask, call, wait_for
from loadtest.real_engines.releases.recordings import Json

# KV events cover a prompt only up to its first picture.
EXPECTED_FALLBACKS = (None, "media")
EXPECTED_GAPS = ("none", "partial_prompt")
PLUGIN_REQUESTS = re.compile(r'^llm_d_epp_kvatlas_requests_total\{gap="(\w+)".* (\S+)$', re.MULTILINE)


def of_kvatlas(interface: str, kvatlas: Started, engines: list[str], launcher: Launcher, tools: Tools) -> Subject:
    clock = kvatlas.wait_until_ready()
    match interface:
        case "gateway":
            send = http_callers.request_completion(kvatlas.front, launcher.cleanup)
            return Subject(send, clock, complete_later=partial(add_decisions, kvatlas))
        case "ext-proc":
            envoy = launcher.envoy(kvatlas.front)
            send = http_callers.request_completion(envoy.http, launcher.cleanup)
            return Subject(send, clock, envoy.wait_until_ready(), complete_later=partial(add_decisions, kvatlas))
        case "llm-d":
            picker = launcher.llm_d(kvatlas.grpc, engines)
            return Subject(through_envoy(picker, launcher), clock, picker.wait_until_ready(), PluginGaps(picker).add)
    return Subject(direct_caller(interface, kvatlas, launcher, tools), clock)


def of_empty_server(interface: str, empty: Started, engines: list[str], launcher: Launcher, tools: Tools) -> Subject:
    """For the plugin, the alternative is the same picker without it."""
    clock = empty.wait_until_ready()
    match interface:
        case "gateway" | "ext-proc":
            return Subject(http_callers.request_completion(empty.http, launcher.cleanup), clock)
        case "llm-d":
            picker = launcher.llm_d(None, engines)
            return Subject(through_envoy(picker, launcher), clock, picker.wait_until_ready())
    return Subject(direct_caller(interface, empty, launcher, tools), clock)


def direct_caller(interface: str, server: Started, launcher: Launcher, tools: Tools) -> Callable[[Prompt], Answer]:
    callers: dict[str, tuple[Callable[[str, ExitStack], Callable[[Prompt], Answer]], str]] = {
        "grpc": (grpc_callers.score, server.grpc),
        "stream": (grpc_callers.score_on_stream, server.grpc),
        "pick": (grpc_callers.pick, server.grpc),
        "go": (partial(grpc_callers.go_client, tools.go_program), server.grpc),
        "http": (http_callers.score, server.http),
        "python": (http_callers.python_client, server.http),
    }
    connect, address = callers[interface]
    return connect(address, launcher.cleanup)


def through_envoy(picker: Started, launcher: Launcher) -> Callable[[Prompt], Answer]:
    picker.wait_until_ready()
    envoy = launcher.envoy(picker.front)
    envoy.wait_until_ready()
    return http_callers.request_completion(envoy.http, launcher.cleanup)


def add_decisions(kvatlas: Started, answers: list[Answer]) -> None:
    """The scorer learns of decisions with a delay."""

    def decision_of(answer: Answer) -> Json | None:
        return next(iter(ask(kvatlas.http, f"/v1/decisions?request_id={answer.request_id}")["decisions"]), None)

    for answer in answers:
        decision = wait_for("a request's routing decision", partial(decision_of, answer), pause=0.05)
        answer.matched_tokens = decision["endpoints"][0]["cached_tokens"]
        if decision["mode"] != "tracking" or decision["fallback"] not in EXPECTED_FALLBACKS:
            answer.fallback = decision["fallback"] or decision["mode"]


class PluginGaps:
    """The plugin counts why it has routed requests without KV events. The counts do not name the requests."""

    def __init__(self, picker: Started) -> None:
        self._picker = picker
        self._seen: Counter[str] = Counter()

    def add(self, answers: list[Answer]) -> None:
        counts: Counter[str] = Counter()
        for gap, count in PLUGIN_REQUESTS.findall(call(self._picker.http, "/metrics")[1]):
            counts[gap] += int(float(count))
        added, self._seen = counts - self._seen, counts

        gaps = [gap for gap in added.elements() if gap not in EXPECTED_GAPS]
        gaps += ["not counted by the plugin"] * (len(answers) - added.total())
        for answer, gap in zip(answers, gaps, strict=False):
            answer.fallback = gap
