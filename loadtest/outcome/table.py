"""Holds each cell's means against their limits, and makes the table."""

from collections.abc import Iterator
from statistics import fmean

from cells import Cell
from results import Plan
from validity import flaws

# The most that a run with events may cost, as a multiple of a reference.
NO_WORSE = 1.05
NEAR_PINNED = 1.10
CLEAR_GAIN = 0.9


class Row:
    def __init__(self, plan: Plan, cell: Cell) -> None:
        self.cell = cell
        by_seed = [plan.runs(cell, seed) for seed in plan.seeds]
        self.slowdown = max(runs["events"].slowdown for runs in by_seed)
        self.flaws = [f"{run.folder}: {flaw}" for runs in by_seed for run in runs.values() for flaw in flaws(run)]

        # By column. The mean of some seeds could not be compared with the other columns, and is left out.
        self.tokens: dict[str, float] = {}
        self.seconds: dict[str, float] = {}
        for column in by_seed[0]:
            results = [result for runs in by_seed if (result := runs[column].result())]
            if len(results) == len(by_seed):
                self.tokens[column] = fmean(result.computed_tokens for result in results)
                self.seconds[column] = fmean(result.response_seconds for result in results)

    @property
    def verdict(self) -> str:
        if self.flaws:
            return "INVALID"
        missed = ", ".join(self._missed_limits())
        return f"FAILED: {missed}" if missed else "ok"

    def _missed_limits(self) -> Iterator[str]:
        # Only events show what another scheduler has cached. Estimates survive restarts, because the store has them.
        has_second_scheduler = self.cell.has("second-scheduler")
        limits = {"no-events": CLEAR_GAIN if has_second_scheduler else NO_WORSE}

        should_match_pinning = self.cell.traffic in ("documents", "retrieval") or self.cell.has("restarts")
        if should_match_pinning and not has_second_scheduler and not self.cell.has_hot_prefix:
            limits["pinned"] = NEAR_PINNED
        if "baseline" in self.tokens:
            limits["baseline"] = NO_WORSE

        for reference, limit in limits.items():
            if self.tokens["events"] > limit * self.tokens[reference]:
                yield f"{reference} > {limit:.2f}"
        if self.seconds["events"] > NO_WORSE * self.seconds["no-events"]:
            yield f"time > {NO_WORSE:.2f}"


def table(rows: list[Row], has_baseline: bool) -> str:
    """In Markdown."""
    columns = ["events", "no-events", "load", "pinned", *(["baseline"] if has_baseline else [])]
    timed_columns = ["events", "no-events", "load"]

    lines = [["cell", *columns, *(f"{column}, s" for column in timed_columns), "slowdown", "verdict"]]
    for row in rows:
        thousands = {column: tokens / 1000 for column, tokens in row.tokens.items()}
        figures = [figure(thousands, column, 0) for column in columns]
        figures += [figure(row.seconds, column, 2) for column in timed_columns]
        lines.append([row.cell.name, *figures, str(row.slowdown), row.verdict])

    widths = [max(map(len, texts)) for texts in zip(*lines, strict=True)]
    lines.insert(1, ["-" * width for width in widths])
    legend = "Thousands of computed tokens, and mean response times. In brackets: events divided by that reference."
    return "\n".join([legend, "", *(f"| {' | '.join(map(str.ljust, line, widths))} |" for line in lines)])


def figure(values: dict[str, float], column: str, decimals: int) -> str:
    if column not in values:
        return "-"
    text = f"{values[column]:,.{decimals}f}"
    if column == "events" or "events" not in values:
        return text
    return f"{text} ({values['events'] / values[column]:.2f})"
