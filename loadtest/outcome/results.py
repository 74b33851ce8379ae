"""The runs of a cell, and their results on disk. A folder's name covers all that its result depends on."""

import json
from dataclasses import asdict, dataclass, field
from functools import partial
from pathlib import Path

from cells import Cell
from recordings import read_lines, write_lines
from sources import Schedulers, caller_digest, digest, file_digest, measuring_code

# A response takes about two seconds, and is compared to within 5 %.
MEAN_LAG_SECONDS_MAX = 0.02
LAG_SECONDS_MAX = 1.0


@dataclass
class Work:
    """Of one rank."""

    requests: int = 0
    prompt_tokens: int = 0
    cached_tokens: int = 0
    computed_tokens: int = 0
    tier_hit_tokens: int = 0
    evicted_blocks: int = 0
    # Of the rank's first request.
    first_cached_tokens: int = 0


@dataclass
class Predictions:
    """Requests, by how the predicted hit at their rank compares with the tokens that the rank reused."""

    exact: int = 0
    too_high: int = 0
    too_low: int = 0

    def count(self, predicted_tokens: int, cached_tokens: int) -> None:
        self.exact += predicted_tokens == cached_tokens
        self.too_high += predicted_tokens > cached_tokens
        self.too_low += predicted_tokens < cached_tokens


@dataclass
class Join:
    requests_before: int
    # Those of them that reached an engine before it had joined.
    premature_requests: int
    # Until the routing could choose the new engines.
    delay_seconds: float


@dataclass
class Result:
    ranks: list[Work] = field(default_factory=list)
    # Of all ranks' GPUs.
    cache_blocks: int = 0
    requests: int = 0
    failed_requests: list[str] = field(default_factory=list)
    second_scheduler_requests: int = 0
    # For each restart, the requests that were sent after its end.
    requests_after_restarts: list[int] = field(default_factory=list)
    requests_by_copy: list[int] = field(default_factory=list)
    join: Join | None = None
    predictions: Predictions = field(default_factory=Predictions)
    # The example logs one for each failed call of `Score`.
    warnings: list[str] = field(default_factory=list)
    trusts_at_start: list[str] = field(default_factory=list)
    trusts_at_end: list[str] = field(default_factory=list)
    ttft_seconds: float = 0
    response_seconds: float = 0
    mean_lag_seconds: float = 0
    longest_lag_seconds: float = 0

    @property
    def computed_tokens(self) -> int:
        return sum(rank.computed_tokens for rank in self.ranks)

    @property
    def has_lagged(self) -> bool:
        return self.mean_lag_seconds > MEAN_LAG_SECONDS_MAX or self.longest_lag_seconds > LAG_SECONDS_MAX


@dataclass(frozen=True)
class Run:
    root: Path
    schedulers: Schedulers
    cell: Cell
    seed: int
    # `events`, `no-events` or a caller with a program, and `load` or `pinned` without.
    routing: str
    kvatlas: Path | None = None
    slowdown: int = 1

    @property
    def has_events(self) -> bool:
        return self.routing == "events" or self.has_caller

    @property
    def has_caller(self) -> bool:
        return self.routing in self.cell.callers

    @property
    def copies(self) -> int:
        """Of the caller."""
        return 2 if self.cell.has("two-copies") else 1

    @property
    def folder(self) -> Path:
        method = digest(json.dumps([measuring_code(), self.cell.arguments], sort_keys=True).encode())
        caller = f"-{caller_digest(self.routing, self.schedulers)}" if self.has_caller else ""
        program = f"-{file_digest(self.kvatlas)}-slowdown-{self.slowdown}" if self.kvatlas else ""
        return self.root / method / self.cell.name / f"seed-{self.seed}" / f"{self.routing}{caller}{program}"

    def result(self) -> Result | None:
        if not self._file.exists():
            return None
        fields = read_lines(self._file)[0]
        fields["ranks"] = [Work(**rank) for rank in fields["ranks"]]
        fields["predictions"] = Predictions(**fields["predictions"])
        fields["join"] = Join(**fields["join"]) if fields["join"] else None
        return Result(**fields)

    def save(self, result: Result) -> None:
        write_lines(self._file, [asdict(result)])

    @property
    def _file(self) -> Path:
        return self.folder / "result.json"


@dataclass(frozen=True)
class Plan:
    root: Path
    kvatlas: Path
    baseline: Path | None
    seeds: list[int]
    slowdowns: list[int]
    schedulers: Schedulers
    # Leaves out the references that only the gateway is held against.
    callers_only: bool

    def runs(self, cell: Cell, seed: int) -> dict[str, Run]:
        """By the table's column. All share the first slowdown at which none has lagged, or else the last."""
        for slowdown in self.slowdowns:
            runs = self.runs_at(cell, seed, slowdown)
            if not any((result := run.result()) and result.has_lagged for run in runs.values()):
                break
        return runs

    def runs_at(self, cell: Cell, seed: int, slowdown: int) -> dict[str, Run]:
        run = partial(Run, self.root, self.schedulers, cell, seed)
        runs = {name: run(name, self.kvatlas, slowdown) for name in ("events", *cell.callers)}
        runs["load"] = run("load")
        if self.callers_only:
            return runs

        runs["no-events"] = run("no-events", self.kvatlas, slowdown)
        if cell.can_pin:
            runs["pinned"] = run("pinned")
        if self.baseline:
            runs["baseline"] = run("events", self.baseline, slowdown)
        return runs

    def due(self, cell: Cell, seed: int) -> list[Run]:
        # A baseline that equals the program shares its run.
        by_folder = {run.folder: run for run in self.runs(cell, seed).values()}
        return [run for run in by_folder.values() if not run.result()]
