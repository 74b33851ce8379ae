"""Holds llm-d with KVAtlas against llm-d's other set-ups, and makes the tables of that comparison."""

from collections.abc import Callable, Iterator
from math import inf
from statistics import fmean

from loadtest.real_engines.outcome.results import Result
from loadtest.real_engines.outcome.table import NO_WORSE, Means, markdown

KVATLAS = "llm-d-kvatlas"
ESTIMATES = "llm-d-estimates"
PRECISE = "llm-d-precise"

# The aim for the tokens where llm-d's own index lacks old blocks, as a multiple of that index's.
AIM = 0.85
# The most tokens where only estimates follow the chats at two routers, as a multiple of llm-d's own estimates.
SHARED_ESTIMATES = 0.6
RECOVERY_SECONDS_MAX = 10
PROGRAMS = ["llm-d", "renderer", "redis", "kvatlas", "envoy"]


class Comparison(Means):
    @property
    def is_ok(self) -> bool:
        return not any(self.verdict(routing).startswith(("FAILED", "INVALID")) for routing in self.flaws)

    def verdict(self, routing: str) -> str:
        if self.flaws[routing]:
            return "INVALID"
        if routing == KVATLAS:
            return self._judge_plugin()
        if routing == "envoy":
            return ", ".join(self._leads_of_llm_d())
        return ""

    def mean(self, routing: str, value: Callable[[Result], float]) -> float:
        return fmean(map(value, self.results[routing]))

    def failed_requests(self) -> int:
        return sum(len(result.failed_requests) for result in self.results[KVATLAS])

    def longest_recovery(self) -> float:
        seconds = [result.routers.recovery_seconds for result in self.results[KVATLAS]]
        return max(inf if one is None else one for one in seconds)

    def _judge_plugin(self) -> str:
        references = [routing for routing in (ESTIMATES, PRECISE) if routing in self.flaws]
        if any(self.flaws[routing] for routing in references):
            return "INVALID"

        missed = [limit for reference in references for limit in self._missed_beside(reference)]
        if self.cell.outage:
            missed += self._missed_in_outage()
        if missed:
            return f"FAILED: {', '.join(missed)}"
        if not references:
            return "not judged without a reference"

        notes = [self._standing_beside(reference) for reference in references]
        if self.cell.has_old_blocks and PRECISE in references and self.tokens[KVATLAS] > AIM * self.tokens[PRECISE]:
            notes.append(f"misses the aim of {AIM:.2f}")
        return ", ".join(["ok", *notes])

    def _standing_beside(self, reference: str) -> str:
        is_tie = NO_WORSE * self.tokens[KVATLAS] >= self.tokens[reference]
        return f"{'a tie with' if is_tie else 'ahead of'} {reference}"

    def _missed_beside(self, reference: str) -> Iterator[str]:
        cell = self.cell
        needs_estimates = cell.traffic == "pictures" or (cell.traffic == "chats" and cell.has("without-events"))
        token_limit = SHARED_ESTIMATES if needs_estimates and cell.has("two-routers") else NO_WORSE

        if self.tokens[KVATLAS] > token_limit * self.tokens[reference]:
            yield f"tokens > {token_limit:.2f} of {reference}"
        if self.seconds[KVATLAS] > NO_WORSE * self.seconds[reference]:
            yield f"time > {NO_WORSE:.2f} of {reference}"

    def _missed_in_outage(self) -> Iterator[str]:
        if self.failed_requests():
            yield "failed requests"
        if self.longest_recovery() > RECOVERY_SECONDS_MAX:
            yield f"recovery > {RECOVERY_SECONDS_MAX} s"

    def _leads_of_llm_d(self) -> Iterator[str]:
        """Over KVAtlas's own picker. That compares policies, and has no limit."""
        rivals = [routing for routing in self.results if routing.startswith("llm-d") and not self.flaws[routing]]
        for name, values in [("tokens", self.tokens), ("time", self.seconds)]:
            best = min([*rivals, "envoy"], key=values.__getitem__)
            if values["envoy"] > NO_WORSE * values[best]:
                yield f"{name} {values['envoy'] / values[best]:.2f} of {best}"


def comparison_tables(comparisons: list[Comparison]) -> Iterator[str]:
    yield routing_table(comparisons)
    if with_outage := [one for one in comparisons if one.cell.outage and KVATLAS in one.results]:
        yield outage_table(with_outage)
    yield cpu_table(comparisons)


def routing_table(comparisons: list[Comparison]) -> str:
    references = ["/ estimates", "/ precise"]
    headings = ["tokens", "by seed", *references, "response, s", *references, "TTFT, s"]

    lines = [["cell", "routing", *headings, "slowdown", "verdict"]]
    for comparison in comparisons:
        for routing in comparison.flaws:
            texts = routing_figures(comparison, routing) if routing in comparison.results else ["-"] * len(headings)
            lines.append([comparison.cell.name, routing, *texts, str(comparison.slowdown), comparison.verdict(routing)])
    return markdown("Thousands of computed tokens, and mean times.", lines)


def routing_figures(comparison: Comparison, routing: str) -> list[str]:
    def ratios(values: dict[str, float]) -> list[str]:
        return [f"{values[routing] / values[one]:.3f}" if one in values else "-" for one in (ESTIMATES, PRECISE)]

    by_seed = [result.computed_tokens / 1000 for result in comparison.results[routing]]
    tokens = [f"{fmean(by_seed):,.0f}", f"{min(by_seed):,.0f} to {max(by_seed):,.0f}", *ratios(comparison.tokens)]
    response = [f"{comparison.seconds[routing]:.2f}", *ratios(comparison.seconds)]
    return [*tokens, *response, f"{comparison.ttft_seconds[routing]:.3f}"]


def outage_table(comparisons: list[Comparison]) -> str:
    lines = [["cell", "failed requests", "failed calls", "recovery, s"]]
    for comparison in comparisons:
        failed_calls = sum(result.routers.failed_calls for result in comparison.results[KVATLAS])
        figures = [str(comparison.failed_requests()), str(failed_calls), f"{comparison.longest_recovery():.1f}"]
        lines.append([comparison.cell.name, *figures])
    return markdown(f"Outages behind {KVATLAS}: the failures of all seeds, and the longest recovery.", lines)


def cpu_table(comparisons: list[Comparison]) -> str:
    lines = [["cell", "routing", *PROGRAMS, "all", "decision"]]
    for comparison in comparisons:
        for routing, results in comparison.results.items():
            if routing == "load":
                continue
            requests = sum(result.requests for result in results)
            costs = [sum(result.cpu_seconds.get(program, 0) for result in results) / requests for program in PROGRAMS]
            decision = comparison.mean(routing, lambda result: result.routers.decision_seconds)
            figures = [f"{1000 * seconds:.1f}" if seconds else "-" for seconds in [*costs, sum(costs), decision]]
            lines.append([comparison.cell.name, routing, *figures])

    return markdown("Milliseconds for each request: the CPU time by program, and llm-d's time to decide.", lines)
