"""Plays scenarios, and prints what they found."""

import sys
import time
from fnmatch import fnmatch
from pathlib import Path

from loadtest.harness.conversations import SDK_ERRORS
from loadtest.harness.engines import all_engines
from loadtest.harness.front_end import FrontEnd
from loadtest.harness.install import Installation
from loadtest.harness.processes import Failure, Server, start_all
from loadtest.harness.traffic import Traffic
from loadtest.real_engines.predictions import (
    admission,
    apart,
    causes,
    full_batch,
    litellm_proxy,
    llm_d,
    lmcache_chats,
    pictures,
    quickstart,
    real_text,
    recipes,
    rolling_update,
    scenarios,
    sgl_router,
    sgl_router_chats,
    sglang_apart,
    snapshots,
    streams,
    tenants,
    transfers,
    two_kinds,
    warm,
)
from loadtest.real_engines.predictions.scenarios import Run

# Scenarios with the same engines follow each other, and one that stops engines is the last of them.
SCENARIOS = {
    **causes.SCENARIOS,
    **scenarios.VLLM_SCENARIOS,
    **litellm_proxy.SCENARIOS,
    **admission.SCENARIOS,
    **scenarios.OTHER_SCENARIOS,
    **full_batch.SCENARIOS,
    **streams.SCENARIOS,
    **quickstart.SCENARIOS,
    **two_kinds.SCENARIOS,
    **tenants.SCENARIOS,
    **pictures.SCENARIOS,
    **llm_d.SCENARIOS,
    **real_text.SCENARIOS,
    **sgl_router.SCENARIOS,
    **sgl_router_chats.SCENARIOS,
    **warm.SCENARIOS,
    **snapshots.SCENARIOS,
    **apart.SCENARIOS,
    **rolling_update.SCENARIOS,
    **sglang_apart.SCENARIOS,
    **transfers.SCENARIOS,
    **recipes.SCENARIOS,
    **lmcache_chats.SCENARIOS,
}
COLUMNS = ("scenario", "requests", "exact", "with tools", "hits", "prefix lost", "moved", "violations", "seconds")


def play_all(
    installation: Installation, kvatlas: Path, llm_d_picker: Path, patterns: list[str], keep: bool, idle_seconds: float
) -> bool:
    """Returns whether everything held. With `keep` the last scenario's engines go on running."""
    for pattern in patterns:
        if not any(fnmatch(name, pattern) for name in SCENARIOS):
            sys.exit(f"no scenario is called {pattern}. There are: {' '.join(SCENARIOS)}")
    names = [name for name in SCENARIOS if any(fnmatch(name, pattern) for pattern in patterns)]
    engines = all_engines(installation)
    rows: list[tuple[object, ...]] = [COLUMNS, ("---",) * len(COLUMNS)]
    has_held = True
    try:
        for name in names:
            print(name, flush=True)
            needed = run_only(engines, SCENARIOS[name].engines)
            front_end = FrontEnd(installation, kvatlas, needed, installation.root / "run/scenarios" / name)
            run = Run(installation, needed, front_end, Traffic(front_end), idle_seconds, llm_d_picker)
            began = time.monotonic()
            play(name, run)
            rows.append((name, *figures(run), len(run.violations), round(time.monotonic() - began)))
            print(f"  {len(run.violations)} violations in {rows[-1][-1]} s", flush=True)
            has_held &= not run.violations
    finally:
        if not keep:
            run_only(engines, ())
    for row in rows:
        print("|", " | ".join(map(str, row)), "|")
    print(f"The logs are in {installation.root / 'run'}")
    return has_held


def run_only(engines: dict[str, Server], names: tuple[str, ...]) -> list[Server]:
    for name, engine in engines.items():
        if name not in names:
            engine.stop()
    needed = [engines[name] for name in names]
    start_all(needed)
    return needed


def play(name: str, run: Run) -> None:
    try:
        SCENARIOS[name].play(run)
    except (Failure, *SDK_ERRORS) as error:
        run.violations.append(f"ended after {len(run.traffic.turns)} requests: {error!r}")
    finally:
        run.front_end.stop()
    for line in [*run.notes, *(f"NOT RIGHT: {violation}" for violation in run.violations)]:
        print(f"  {line}", flush=True)


def figures(run: Run) -> list[str]:
    turns = run.traffic.turns
    counts = [
        len(turns),
        sum(turn.is_exact for turn in turns),
        sum(turn.has_tools for turn in turns),
        sum(turn.is_hit for turn in turns),
        sum(turn.missed_its_prefix for turn in turns),
        sum(turn.has_moved for turn in turns),
    ]
    # A scenario with a client of its own prints its counts as notes.
    return [str(count) if turns else "-" for count in counts]
