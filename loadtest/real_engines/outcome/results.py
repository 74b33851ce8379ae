"""The runs of a cell, and their results on disk. A folder's name covers all that its result depends on."""

import json
from dataclasses import asdict, dataclass, field
from functools import partial
from pathlib import Path

from loadtest.real_engines.outcome.cells import LLM_D_CALLERS, Cell
from loadtest.real_engines.outcome.sources import Schedulers, caller_digest, digest, file_digest, measuring_code
from loadtest.real_engines.releases.recordings import read_lines, write_lines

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
    # Those that a prefill engine has served too.
    transferred_requests: int = 0
    # Of KV events, which the replay has lost under traffic.
    expired_messages: int = 0
    # Stored blocks whose hash covers a picture.
    picture_blocks: int = 0
    # Calls of the render route.
    rendered_prompts: int = 0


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
class Outage:
    # Those that were sent after its beginning.
    requests: int = 0
    # Those of them that followed a request of their conversation, and how many reached that request's rank.
    later_turns: int = 0
    kept_turns: int = 0
    # At the traffic's end, the `state` of each scorer that answered.
    scorer_states: list[str] = field(default_factory=list)


@dataclass
class Routers:
    """What the suite has seen of llm-d's routers."""

    # By router, in the order of their start.
    requests: list[int] = field(default_factory=list)
    # Prompts that one engine held, and that a router with an index sent to another.
    missed_probes: int = 0
    # Under traffic, of the renderer or of `Score`.
    failed_calls: int = 0
    # Requests whose match the plugin took from KV events.
    event_matches: int = 0
    # Those that had published their load in Redis at the traffic's end.
    sharing_routers: int = 0
    # How much later than planned a new router could take requests.
    start_delay_seconds: float = 0
    # In real seconds, from the scorers' readiness after an outage until the router had matches again.
    recovery_seconds: float | None = None
    # In real seconds, the mean time from a request's arrival at a router until its choice.
    decision_seconds: float = 0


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
    outage: Outage = field(default_factory=Outage)
    routers: Routers = field(default_factory=Routers)
    # Under traffic, by program.
    cpu_seconds: dict[str, float] = field(default_factory=dict)
    predictions: Predictions = field(default_factory=Predictions)
    # An example logs one when a call of KVAtlas fails.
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
    # `events`, `no-events`, a caller, `load` or `pinned`.
    routing: str
    # Unless the routing does without it.
    kvatlas: Path | None = None
    slowdown: int = 1

    @property
    def has_events(self) -> bool:
        return (self.routing == "events" or self.has_caller) and not self.cell.has("without-events")

    @property
    def is_real_time(self) -> bool:
        return bool(self.kvatlas) or self.has_llm_d

    @property
    def has_llm_d(self) -> bool:
        return self.routing in LLM_D_CALLERS

    @property
    def has_caller(self) -> bool:
        return self.routing in self.cell.callers

    @property
    def has_outage(self) -> bool:
        """The references of a cell with an outage route undisturbed."""
        return bool(self.cell.outage and self.kvatlas) or (self.cell.has("no-scorer") and self.has_caller)

    @property
    def copies(self) -> int:
        """Of the caller."""
        return 2 if self.cell.has("two-copies") else 1

    @property
    def folder(self) -> Path:
        method = digest(json.dumps([measuring_code(), self.cell.arguments], sort_keys=True).encode())
        caller = f"-{caller_digest(self.routing, self.schedulers)}" if self.has_caller else ""
        program = f"-{file_digest(self.kvatlas)}" if self.kvatlas else ""
        clock = f"-slowdown-{self.slowdown}" if self.is_real_time else ""
        return self.root / method / self.cell.name / f"seed-{self.seed}" / f"{self.routing}{caller}{program}{clock}"

    def result(self) -> Result | None:
        if not self._file.exists():
            return None
        fields = read_lines(self._file)[0]
        fields["ranks"] = [Work(**rank) for rank in fields["ranks"]]
        fields["predictions"] = Predictions(**fields["predictions"])
        fields["join"] = Join(**fields["join"]) if fields["join"] else None
        fields["outage"] = Outage(**fields["outage"])
        fields["routers"] = Routers(**fields["routers"])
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
    # Leaves out the references that no caller is held against.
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
        if self.schedulers.llm_d:
            programs = {"llm-d-kvatlas": self.kvatlas, "envoy": self.kvatlas}
            runs = {name: run(name, programs.get(name), slowdown) for name in cell.callers}
            # The suite's own balancer cannot disaggregate, and does not wait for an engine's tokens.
            lacks_load = self.callers_only or cell.outage or cell.has("disaggregated") or cell.has("slow-tokens")
            return runs if lacks_load else runs | {"load": run("load")}

        runs = {name: run(name, self.kvatlas, slowdown) for name in (cell.gateway, *cell.callers)}
        runs["load"] = run("load")
        if self.callers_only or cell.has("without-events"):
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
