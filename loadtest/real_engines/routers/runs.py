"""One run: new routers before empty caches, one benchmark, and the figures."""

import json
import shutil
import time
from dataclasses import asdict, dataclass
from pathlib import Path

from loadtest.harness.processes import Failure, FreePorts, Server, start_all
from loadtest.real_engines.routers.figures import Counters, Result, count_moves
from loadtest.real_engines.routers.fleet import Fleet
from loadtest.real_engines.routers.relay import Plan
from loadtest.real_engines.routers.routers import Router, Site, router, wait_until_ready
from loadtest.real_engines.routers.tools import Tools
from loadtest.real_engines.routers.workloads import WORKLOADS, Outcome

# Routers load their tokenizers and subscribe to events in the background.
SETTLE_SECONDS = 3


@dataclass(frozen=True)
class Setup:
    """What all runs of one table have in common."""

    tools: Tools
    kvatlas: Path
    fleet: Fleet
    workload: str
    gateways: int
    second_router: str
    # 0 if there is no second scheduler.
    second_share: float

    @property
    def title(self) -> str:
        parts = [self.workload, f"{len(self.fleet.addresses)} engines"]
        if self.gateways > 1:
            parts.append(f"{self.gateways} gateways")
        if self.second_share:
            parts.append(f"share {self.second_share} through {self.second_router}")
        return ", ".join(parts)


def result_of(setup: Setup, kind: str, seed: int, results: Path) -> Result:
    """Runs the benchmark, unless `results` has this run already."""
    folder = results / setup.title.replace(", ", "_").replace(" ", "-") / f"{kind}_seed-{seed}"
    file = folder / "result.json"
    if not file.exists():
        print(f"{setup.title}: {kind}, seed {seed}", flush=True)
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir(parents=True)
        file.write_text(json.dumps(asdict(run(setup, kind, seed, folder))))

    try:
        return Result(**json.loads(file.read_text()))
    except (TypeError, ValueError) as error:
        raise Failure(
            f"{file} is damaged, or from another version of this command: {error}. Give --results a new folder."
        ) from error


def run(setup: Setup, kind: str, seed: int, folder: Path) -> Result:
    fleet, ports = setup.fleet, FreePorts()
    site = Site(setup.tools, setup.kvatlas, fleet, [ports.take() for _ in fleet.addresses], ports, folder)
    first = router(kind, site, "router", setup.gateways)
    shares = {first: 1 - setup.second_share}
    if setup.second_share:
        shares[router(setup.second_router, site, "second")] = setup.second_share

    log = folder / "requests.jsonl"
    plan = Plan(ports.take(), shares_by_address(shares), seed, site.taps, fleet.addresses, str(log))
    relay = relay_server(setup.tools, plan, folder)
    servers = [server for each in shares for server in each.servers]
    try:
        fleet.empty_caches()
        start_all([relay])
        start_all(servers)
        time.sleep(SETTLE_SECONDS)
        wait_until_ready(list(shares), fleet)

        before = fleet.counters()
        outcome = WORKLOADS[setup.workload](setup.tools, fleet, plan.entry, seed, folder)
        counters = [after.since(earlier) for after, earlier in zip(fleet.counters(), before, strict=True)]

        hit_rates = [each.finish() for each in shares]
    finally:
        for server in [*servers, relay]:
            server.stop()
    return summarize(kind, seed, counters, log, outcome, hit_rates[0])


def shares_by_address(shares: dict[Router, float]) -> dict[str, float]:
    return {address: share / len(each.addresses) for each, share in shares.items() for address in each.addresses}


def relay_server(tools: Tools, plan: Plan, folder: Path) -> Server:
    command = [str(tools.installation.python), str(Path(__file__).with_name("relay.py")), json.dumps(asdict(plan))]
    # The last tap is the last to listen.
    return Server("relay", folder, plan.taps[-1], "/health", command, {})


def summarize(
    kind: str, seed: int, counters: list[Counters], log: Path, outcome: Outcome, reported_hit_rate: float | None
) -> Result:
    lines = [json.loads(line) for line in log.read_text().splitlines()]
    sent = sum("router" in line for line in lines)
    turns = [(line["conversation"], line["engine"]) for line in lines if "engine" in line]
    # A router that loses or repeats requests would be compared on other traffic.
    if not sent == len(turns) == outcome.answered_requests:
        raise Failure(
            f"{sent} requests were sent, {len(turns)} reached an engine, and {outcome.answered_requests} were "
            f"answered. The logs are in {log.parent}"
        )

    prompt_tokens = sum(engine.prompt_tokens for engine in counters)
    moves = count_moves(turns)
    return Result(
        router=kind,
        seed=seed,
        prompt_tokens=prompt_tokens,
        cached_tokens=sum(engine.cached_tokens for engine in counters),
        busiest_share=max(engine.prompt_tokens for engine in counters) / prompt_tokens,
        later_turns=moves.later_turns,
        moved_turns=moves.moved_turns,
        ttft_seconds=outcome.ttft_seconds,
        response_seconds=outcome.response_seconds,
        reported_hit_rate=reported_hit_rate,
    )
