"""The results as Markdown."""

import os
from dataclasses import dataclass
from itertools import groupby

from loadtest.benchmarks.interfaces.plan import INPUTS, SCORE_INTERFACES, Cell, Settings
from loadtest.benchmarks.interfaces.run import Row
from loadtest.benchmarks.interfaces.timing import Figure

WORST_CELLS = 6
PROBLEM_CHARACTERS = 200
CALLERS = {"python": "client", "go": "client", "ext-proc": "Envoy", "llm-d": "llm-d"}
LEGEND = """\
Times are milliseconds for one call: the mean CPU time of the server, and the median latency at the caller.
In brackets is KVAtlas's time divided by that time.
The rival is Dynamo's indexer for IDs, and vLLM's rendering for chats.
In the plugin's table, "empty" is llm-d's picker without the plugin."""


@dataclass(frozen=True)
class Ranking:
    """Compares KVAtlas's CPU time with that of `side`."""

    title: str
    side: str
    rows: list[Row]
    ratio_max: float | None = None


def report(rows: list[Row], settings: Settings) -> str:
    heading = f"Seed {settings.seed}, {settings.engines} engines, {len(os.sched_getaffinity(0))} cores. {LEGEND}"
    groups = groupby(rows, lambda row: (row.cell.interface, row.cell.model))
    tables = [f"### {interface}, {model}\n\n{table(list(group))}" for (interface, model), group in groups]
    worst = [worst_cells(ranking) for ranking in rankings(rows)]
    return "\n\n".join(filter(None, [heading, *tables, *worst, problems(rows)]))


def table(rows: list[Row]) -> str:
    """Columns without any figure are left out."""
    lines = [columns(row) for row in rows]
    titles = [title for title in lines[0] if any(line[title] for line in lines)]
    return markdown(titles, [[line[title] for title in titles] for line in lines])


def columns(row: Row) -> dict[str, str]:
    own = row.figures["kvatlas"]
    others = {"baseline": row.figures.get("baseline"), "empty": row.figures.get("empty"), "rival": row.rival}
    lengths = [figure.answers[0].prompt_tokens for figure in (own, row.rival) if figure and figure.answers]
    line = {
        "input": f"{row.cell.input} {row.cell.turn}",
        "tokens": next((f"{length:,}" for length in lengths if length), ""),
        "calls": str(len(own.answers)),
    }

    caller = CALLERS.get(row.cell.interface, "caller")
    for title, quantity in [("CPU", "cpu"), ("latency", "latency"), (f"{caller}'s CPU", "caller_cpu")]:
        line[title] = entry(own, quantity)
        for name, figure in others.items():
            # No request reaches the empty server of that table.
            is_unused = (row.cell.interface, name, quantity) == ("llm-d", "empty", "cpu")
            line[f"{title}, {name}"] = entry(figure, quantity, own) if figure and not is_unused else ""
    return line


def entry(figure: Figure, quantity: str, own: Figure | None = None) -> str:
    seconds = getattr(figure, quantity)
    if seconds is None:
        return ""
    if figure.problems:
        kind = next(iter(figure.problems)).partition(":")[0]
        return f"**{kind}** {number(1000 * seconds)}" if figure.answers else f"**{kind}**"
    if not own or own.problems or seconds <= 0:
        return number(1000 * seconds)
    return f"{number(1000 * seconds)} ({number(getattr(own, quantity) / seconds)})"


def rankings(rows: list[Row]) -> list[Ranking]:
    def is_gpt_oss_agent(cell: Cell) -> bool:
        return cell.model == "gpt-oss" and cell.turn == "next" and INPUTS[cell.input].kind == "agent"

    scores = [row for row in rows if row.cell.interface in SCORE_INTERFACES]
    agents = [row for row in rows if is_gpt_oss_agent(row.cell)]
    served = [row for row in rows if row.cell.interface != "llm-d"]
    return [
        Ranking("Score beside Dynamo's indexer", "dynamo", scores, 0.5),
        Ranking("Score beside vLLM's rendering", "vllm", scores, 0.2),
        Ranking("An agent's next turn with gpt-oss beside the baseline", "baseline", agents, 0.2),
        Ranking("All cells beside the baseline", "baseline", rows),
        Ranking("All cells beside the empty server", "empty", served),
    ]


def worst_cells(ranking: Ranking) -> str:
    rows = [row for row in ranking.rows if ranking.side in row.figures]
    if not rows:
        return ""

    ratios = []
    for row in rows:
        own, other = row.figures["kvatlas"], row.figures[ranking.side]
        if not own.problems and not other.problems and other.cpu > 0:
            ratios.append((own.cpu / other.cpu, 1000 * own.cpu, 1000 * other.cpu, name_of(row.cell)))

    summary = f"{len(ratios)} of {len(rows)} cells can be compared."
    if ranking.ratio_max:
        met = sum(ratio <= ranking.ratio_max for ratio, *_ in ratios)
        summary += f" {met} meet the aim of at most {ranking.ratio_max}."

    lines = [[name, *map(number, values)] for *values, name in sorted(ratios, reverse=True)[:WORST_CELLS]]
    return f"### {ranking.title}\n\n{summary}\n\n{markdown(['worst cells', 'ratio', 'CPU', ranking.side], lines)}"


def problems(rows: list[Row]) -> str:
    lines = [
        f"- {name_of(row.cell)}, {side}, {count} calls: {' '.join(text.split())[:PROBLEM_CHARACTERS]}"
        for row in rows
        for side, figure in row.figures.items()
        for text, count in figure.problems.items()
    ]
    return "### Refusals, fallbacks and wrong answers\n\n" + ("\n".join(lines) or "None.")


def name_of(cell: Cell) -> str:
    return f"{cell.interface} {cell.model} {cell.input} {cell.turn}"


def number(value: float) -> str:
    """Two significant digits at least."""
    decimals = 0 if value >= 10 else 1 if value >= 1 else 2 if value >= 0.1 else 3
    return f"{value:,.{decimals}f}"


def markdown(titles: list[str], lines: list[list[str]]) -> str:
    alignment = ["---", *["--:"] * (len(titles) - 1)]
    return "\n".join(f"| {' | '.join(line)} |" for line in [titles, alignment, *lines])
