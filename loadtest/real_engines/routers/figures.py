"""The figures of runs, from the engines' metrics and the relay's log, and their tables. Has no I/O."""

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from statistics import mean, stdev


@dataclass(frozen=True)
class CacheConfig:
    blocks: int
    block_tokens: int


def cache_config(metrics: str) -> CacheConfig:
    line = next(line for line in metrics.splitlines() if line.startswith("vllm:cache_config_info{"))
    labels = dict(re.findall(r'(\w+)="([^"]*)"', line))
    return CacheConfig(int(labels["num_gpu_blocks"]), int(labels["block_size"]))


@dataclass(frozen=True)
class Counters:
    """Of one engine. A preempted request counts once."""

    prompt_tokens: int
    cached_tokens: int

    @staticmethod
    def of(metrics: str) -> "Counters":
        def total(name: str) -> int:
            return round(sum(map(float, re.findall(rf"^{name}\{{.*\}} (\S+)$", metrics, re.MULTILINE))))

        return Counters(total("vllm:prompt_tokens_total"), total("vllm:prompt_tokens_cached_total"))

    def since(self, before: "Counters") -> "Counters":
        return Counters(self.prompt_tokens - before.prompt_tokens, self.cached_tokens - before.cached_tokens)


@dataclass(frozen=True)
class Moves:
    later_turns: int
    moved_turns: int


def count_moves(turns: Iterable[tuple[str, int]]) -> Moves:
    """`turns` has the conversation and the engine of each turn, in the order of their arrival."""
    last_engines: dict[str, int] = {}
    later_turns = moved_turns = 0
    for conversation, engine in turns:
        if conversation in last_engines:
            later_turns += 1
            moved_turns += last_engines[conversation] != engine
        last_engines[conversation] = engine
    return Moves(later_turns, moved_turns)


@dataclass(frozen=True)
class Result:
    """Of one run."""

    router: str
    seed: int
    prompt_tokens: int
    cached_tokens: int
    # The largest share of the prompt tokens that one engine got.
    busiest_share: float
    later_turns: int
    moved_turns: int
    ttft_seconds: float
    response_seconds: float
    # That of `kvatlas report`. None for other routers, and if the report has none.
    reported_hit_rate: float | None


# By a column's heading, in the order of `figures`.
DECIMALS = {
    "computed tokens": 0,
    "hits, %": 1,
    "report, %": 1,
    "later turns": 0,
    "moved": 0,
    "busiest, %": 0,
    "TTFT, s": 3,
    "response time, s": 3,
}
COLUMNS = ("router", "seed", *DECIMALS)


def table(results: Sequence[Result]) -> str:
    """In Markdown. A router with several seeds gets a further row with the mean and the standard deviation."""
    rows = [list(COLUMNS), ["---"] * len(COLUMNS)]
    for router in dict.fromkeys(result.router for result in results):
        runs = [result for result in results if result.router == router]
        rows += [[router, str(run.seed), *cells([run])] for run in runs]
        if len(runs) > 1:
            rows.append([f"**{router}**", "mean", *cells(runs)])
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)


def cells(runs: Sequence[Result]) -> list[str]:
    columns = zip(*map(figures, runs), strict=True)
    return [cell(values, decimals) for values, decimals in zip(columns, DECIMALS.values(), strict=True)]


def figures(run: Result) -> list[float | None]:
    return [
        run.prompt_tokens - run.cached_tokens,
        100 * run.cached_tokens / run.prompt_tokens,
        None if run.reported_hit_rate is None else 100 * run.reported_hit_rate,
        run.later_turns or None,
        run.moved_turns if run.later_turns else None,
        100 * run.busiest_share,
        run.ttft_seconds,
        run.response_seconds,
    ]


def cell(values: Sequence[float | None], decimals: int) -> str:
    known = [value for value in values if value is not None]
    # The mean of some seeds could not be compared with the other columns.
    if len(known) < len(values):
        return "-"

    text = f"{mean(known):,.{decimals}f}"
    return f"{text} ± {stdev(known):,.{decimals}f}" if len(known) > 1 else text
