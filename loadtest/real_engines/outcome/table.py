"""Holds each cell's means against their limits, and makes the tables."""

from collections.abc import Iterator
from statistics import fmean

from loadtest.real_engines.outcome.cells import Cell
from loadtest.real_engines.outcome.results import Plan, Predictions, Result
from loadtest.real_engines.outcome.validity import flaws

# The most that a run with events may cost, as a multiple of a reference.
NO_WORSE = 1.05
NEAR_PINNED = 1.10
CLEAR_GAIN = 0.9
# The most that a caller may cost, as a multiple of the gateway.
NEAR_GATEWAY = 1.10
# Of the later turns, without a scorer.
KEPT_SHARE_MIN = 0.95


class Means:
    """Of one cell's runs."""

    def __init__(self, plan: Plan, cell: Cell) -> None:
        self.cell = cell
        by_seed = [plan.runs(cell, seed) for seed in plan.seeds]
        self.slowdown = max(run.slowdown for runs in by_seed for run in runs.values())

        # All by column. The mean of some seeds could not be compared with the other columns, and is left out.
        self.flaws: dict[str, list[str]] = {}
        self.tokens: dict[str, float] = {}
        self.ttft_seconds: dict[str, float] = {}
        self.seconds: dict[str, float] = {}
        self.results: dict[str, list[Result]] = {}
        for column in by_seed[0]:
            runs = [one_seed[column] for one_seed in by_seed]
            self.flaws[column] = [f"{run.folder}: {flaw}" for run in runs for flaw in flaws(run)]

            results = [result for run in runs if (result := run.result())]
            if len(results) == len(runs):
                self.tokens[column] = fmean(result.computed_tokens for result in results)
                self.ttft_seconds[column] = fmean(result.ttft_seconds for result in results)
                self.seconds[column] = fmean(result.response_seconds for result in results)
                self.results[column] = results


class Row(Means):
    @property
    def is_ok(self) -> bool:
        return all(self.verdict(routing) == "ok" for routing in (self.cell.gateway, *self.cell.callers))

    def verdict(self, routing: str) -> str:
        """Of the gateway or a caller. A caller's flaws do not count against another routing."""
        if routing == self.cell.gateway:
            columns = [column for column in self.flaws if column not in self.cell.callers]
            missed_limits = self._missed_by_gateway()
        else:
            columns = [routing, self.cell.gateway, "load"]
            missed_limits = self._missed_by_caller(routing)

        if any(self.flaws[column] for column in columns):
            return "INVALID"
        missed = ", ".join(missed_limits)
        return f"FAILED: {missed}" if missed else "ok"

    def kept_share(self, caller: str) -> float:
        outages = [result.outage for result in self.results[caller]]
        return sum(outage.kept_turns for outage in outages) / max(1, sum(outage.later_turns for outage in outages))

    def _missed_by_caller(self, caller: str) -> Iterator[str]:
        if self.cell.has("no-scorer"):
            if any(result.failed_requests for result in self.results[caller]):
                yield "failed requests"
            if self.kept_share(caller) < KEPT_SHARE_MIN:
                yield f"kept turns < {KEPT_SHARE_MIN:.0%}"
            return

        if self.tokens[caller] > NEAR_GATEWAY * self.tokens[self.cell.gateway]:
            yield f"tokens > {NEAR_GATEWAY:.2f}"
        if self.seconds[caller] > NEAR_GATEWAY * self.seconds[self.cell.gateway]:
            yield f"time > {NEAR_GATEWAY:.2f}"
        if self.seconds[caller] > NO_WORSE * self.seconds["load"]:
            yield f"time by load > {NO_WORSE:.2f}"

    def _missed_by_gateway(self) -> Iterator[str]:
        # With `--callers-only` or `without-events`, the gateway is a mere reference.
        if not {"events", "no-events"} <= self.tokens.keys():
            return

        # Only events show what another scheduler has cached. Estimates survive restarts, because the store has them.
        has_second_scheduler = self.cell.has("second-scheduler")
        limits = {"no-events": CLEAR_GAIN if has_second_scheduler else NO_WORSE}

        should_match_pinning = self.cell.traffic in ("documents", "retrieval") or self.cell.has("restarts")
        if should_match_pinning and not has_second_scheduler and self.cell.can_pin:
            limits["pinned"] = NEAR_PINNED
        if "baseline" in self.tokens:
            limits["baseline"] = NO_WORSE

        for reference, limit in limits.items():
            if self.tokens["events"] > limit * self.tokens[reference]:
                yield f"{reference} > {limit:.2f}"
        if self.seconds["events"] > NO_WORSE * self.seconds["no-events"]:
            yield f"time > {NO_WORSE:.2f}"


def gateway_table(rows: list[Row], has_baseline: bool) -> str:
    columns = ["events", "no-events", "load", "pinned", *(["baseline"] if has_baseline else [])]
    timed_columns = ["events", "no-events", "load"]

    lines = [["cell", *columns, *(f"{column}, s" for column in timed_columns), "slowdown", "verdict"]]
    for row in rows:
        thousands = {column: tokens / 1000 for column, tokens in row.tokens.items()}
        figures = [figure(thousands, column, 0) for column in columns]
        figures += [figure(row.seconds, column, 2) for column in timed_columns]
        lines.append([row.cell.name, *figures, str(row.slowdown), row.verdict(row.cell.gateway)])

    legend = "Thousands of computed tokens, and mean response times. In brackets: events divided by that reference."
    return markdown(legend, lines)


def caller_table(rows: list[Row]) -> str:
    figure_headings = ["tokens", "/ gateway", "TTFT, s", "/ gateway", "response, s", "/ gateway", "/ load", "kept"]
    lines = [["cell", "caller", *figure_headings, "exact", "too high", "too low", "slowdown", "verdict"]]
    for row in rows:
        for caller in (row.cell.gateway, *row.cell.callers):
            figures = caller_figures(row, caller) if caller in row.tokens else ["-"] * len(figure_headings)
            shares = prediction_shares([result.predictions for result in row.results.get(caller, [])])
            # The other table judges the gateway.
            verdict = "" if caller == row.cell.gateway else row.verdict(caller)
            lines.append([row.cell.name, caller, *figures, *shares, str(row.slowdown), verdict])

    legend = "Each way of calling: thousands of computed tokens, mean times, and the predicted hits."
    return markdown(legend, lines)


def caller_figures(row: Row, caller: str) -> list[str]:
    def ratio(values: dict[str, float], reference: str) -> str:
        return f"{values[caller] / values[reference]:.3f}" if reference in values else "-"

    gateway = row.cell.gateway
    tokens = [f"{row.tokens[caller] / 1000:,.0f}", ratio(row.tokens, gateway)]
    ttft = [f"{row.ttft_seconds[caller]:.3f}", ratio(row.ttft_seconds, gateway)]
    response = [f"{row.seconds[caller]:.2f}", ratio(row.seconds, gateway), ratio(row.seconds, "load")]
    kept = f"{row.kept_share(caller):.1%}" if row.cell.has("no-scorer") and caller != gateway else "-"
    return [*tokens, *ttft, *response, kept]


def prediction_shares(by_seed: list[Predictions]) -> list[str]:
    counts = [
        sum(predictions.exact for predictions in by_seed),
        sum(predictions.too_high for predictions in by_seed),
        sum(predictions.too_low for predictions in by_seed),
    ]
    return [f"{count} ({count / sum(counts):.0%})" if any(counts) else "-" for count in counts]


def markdown(legend: str, lines: list[list[str]]) -> str:
    widths = [max(map(len, texts)) for texts in zip(*lines, strict=True)]
    ruled = [lines[0], ["-" * width for width in widths], *lines[1:]]
    return "\n".join([legend, "", *(f"| {' | '.join(map(str.ljust, line, widths))} |" for line in ruled)])


def figure(values: dict[str, float], column: str, decimals: int) -> str:
    if column not in values:
        return "-"
    text = f"{values[column]:,.{decimals}f}"
    if column == "events" or "events" not in values:
        return text
    return f"{text} ({values['events'] / values[column]:.2f})"
