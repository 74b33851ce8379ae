"""Holds llm-d with KVAtlas against llm-d's other set-ups, and makes the tables of that comparison."""

from collections.abc import Callable, Iterator
from math import inf
from statistics import fmean

from results import Result
from table import NO_WORSE, Means, markdown

KVATLAS = "llm-d-kvatlas"
PRECISE = "llm-d-precise"
BY_LOAD = "llm-d-load"

# The aim for the tokens where llm-d's own index lacks old blocks, as a multiple of that index's.
AIM = 0.85
# The most that the TTFT may be without any scorer, as a multiple of routing by load.
NEAR_LOAD = 1.10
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

    def outage_ttft(self, routing: str) -> float:
        return self.mean(routing, lambda result: fmean(result.outage_ttfts or [inf]))

    def failed_requests(self, routing: str) -> int:
        return sum(len(result.failed_requests) for result in self.results[routing])

    def longest_recovery(self) -> float:
        seconds = [result.routers.recovery_seconds for result in self.results[KVATLAS]]
        return max(inf if one is None else one for one in seconds)

    def _judge_plugin(self) -> str:
        reference = BY_LOAD if self.cell.outage else PRECISE
        if reference in self.cell.compared_callers():
            if reference not in self.flaws:
                return f"not judged without {reference}"
            if self.flaws[reference]:
                return "INVALID"

        if missed := ", ".join(self._missed_in_outage() if self.cell.outage else self._missed_beside_precise()):
            return f"FAILED: {missed}"

        if self.cell.has_old_blocks and not self.cell.outage:
            share = self.tokens[KVATLAS] / self.tokens[PRECISE]
            if share > AIM:
                return f"ok, {'a tie' if share * NO_WORSE >= 1 else 'ahead'}, but misses the aim of {AIM:.2f}"
        return "ok"

    def _missed_beside_precise(self) -> Iterator[str]:
        if self.tokens[KVATLAS] > NO_WORSE * self.tokens[PRECISE]:
            yield f"tokens > {NO_WORSE:.2f}"
        if self.seconds[KVATLAS] > NO_WORSE * self.seconds[PRECISE]:
            yield f"time > {NO_WORSE:.2f}"

    def _missed_in_outage(self) -> Iterator[str]:
        if self.failed_requests(KVATLAS):
            yield "failed requests"
        if self.cell.loses_all_scorers and self.outage_ttft(KVATLAS) > NEAR_LOAD * self.outage_ttft(BY_LOAD):
            yield f"TTFT > {NEAR_LOAD:.2f}"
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
    if without_outage := [comparison for comparison in comparisons if not comparison.cell.outage]:
        yield routing_table(without_outage)
    if with_outage := [comparison for comparison in comparisons if comparison.cell.outage]:
        yield outage_table(with_outage)
    yield cpu_table(comparisons)


def routing_table(comparisons: list[Comparison]) -> str:
    def figures(cell: Comparison, routing: str) -> list[str]:
        def ratio(values: dict[str, float]) -> str:
            return f"{values[routing] / values[PRECISE]:.3f}" if PRECISE in values else "-"

        by_seed = [result.computed_tokens / 1000 for result in cell.results[routing]]
        tokens = [f"{fmean(by_seed):,.0f}", f"{min(by_seed):,.0f} to {max(by_seed):,.0f}", ratio(cell.tokens)]
        ttft = cell.mean(routing, lambda result: result.ttft_seconds)
        return [*tokens, f"{cell.seconds[routing]:.2f}", ratio(cell.seconds), f"{ttft:.3f}"]

    headings = ["tokens", "by seed", "/ precise", "response, s", "/ precise", "TTFT, s"]
    return judged_table("Thousands of computed tokens, and mean times.", comparisons, headings, figures)


def outage_table(comparisons: list[Comparison]) -> str:
    def figures(cell: Comparison, routing: str) -> list[str]:
        ttft = cell.outage_ttft(routing)
        return [
            f"{cell.tokens[routing] / 1000:,.0f}",
            str(cell.failed_requests(routing)),
            str(sum(result.routers.failed_calls for result in cell.results[routing])),
            f"{ttft:.3f}",
            f"{ttft / cell.outage_ttft(BY_LOAD):.3f}" if BY_LOAD in cell.results else "-",
            f"{cell.longest_recovery():.1f}" if routing == KVATLAS else "-",
        ]

    headings = ["tokens", "failed requests", "failed calls", "TTFT, s", "/ load", "recovery, s"]
    legend = "Outages of scorers: the failures of all seeds, the mean TTFT during the outage, and the longest recovery."
    return judged_table(legend, comparisons, headings, figures)


def judged_table(
    legend: str, comparisons: list[Comparison], headings: list[str], figures: Callable[[Comparison, str], list[str]]
) -> str:
    lines = [["cell", "routing", *headings, "slowdown", "verdict"]]
    for comparison in comparisons:
        for routing in comparison.flaws:
            texts = figures(comparison, routing) if routing in comparison.results else ["-"] * len(headings)
            lines.append([comparison.cell.name, routing, *texts, str(comparison.slowdown), comparison.verdict(routing)])
    return markdown(legend, lines)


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
