"""Makes the runs that are due. vLLM is imported once, a fork builds a cell's cores, and each run is a fork of that."""

import gc
import importlib
import multiprocessing
import os
import signal
import sys
from collections.abc import Callable, Sequence
from functools import partial
from multiprocessing.connection import wait
from multiprocessing.process import BaseProcess

from loadtest.real_engines.outcome.cells import Cell
from loadtest.real_engines.outcome.cores import Core, build_cores
from loadtest.real_engines.outcome.measure import measure
from loadtest.real_engines.outcome.results import Plan, Run
from loadtest.real_engines.releases.vllm_caches import COMMON_MODULES

Job = Callable[[], None]


def run_cells(plan: Plan, cells: list[Cell], at_once: int) -> None:
    for module in COMMON_MODULES:
        importlib.import_module(module)
    # Otherwise each fork's garbage collector visits, and so copies, all that was imported.
    gc.freeze()
    in_forks([partial(run_cell, plan, cell) for cell in cells], at_once)


def run_cell(plan: Plan, cell: Cell) -> None:
    cores = build_cores(cell)
    for seed in plan.seeds:
        # After a run has lagged, the runs with the next slowdown are due.
        while due := plan.due(cell, seed):
            in_forks([partial(run_once, run, cores) for run in due if not run.is_real_time], 1)
            # Side by side, these runs meet the same disturbances.
            in_forks([partial(run_once, run, cores) for run in due if run.is_real_time], len(due))
            if not all(run.result() for run in due):
                return


def run_once(run: Run, cores: list[Core]) -> None:
    if not run.is_real_time:
        # A run in virtual time can wait for those in real time.
        os.nice(19)

    result = measure(run, cores)
    run.save(result)
    figures = f"{result.computed_tokens:,} tokens{', but it lacked CPU time' if result.has_lagged else ''}"
    print(f"{run.cell.name}, seed {run.seed}, {run.folder.name}: {figures}", file=sys.stderr, flush=True)


def in_forks(jobs: Sequence[Job], at_once: int) -> None:
    """A job that fails prints its error, and does not stop the others."""
    running: list[BaseProcess] = []
    try:
        for job in jobs:
            wait_until_fewer(running, at_once)
            fork = multiprocessing.get_context("fork").Process(target=until_terminated, args=[job])
            fork.start()
            running.append(fork)
        wait_until_fewer(running, 1)
    finally:
        for process in running:
            process.terminate()
        for process in running:
            process.join()


def wait_until_fewer(processes: list[BaseProcess], limit: int) -> None:
    while len(alive := [process for process in processes if process.is_alive()]) >= limit:
        # A signal that reaches one of torch's threads does not end the wait, so its handler needs the timeout.
        wait([process.sentinel for process in alive], timeout=1)


def until_terminated(job: Job) -> None:
    """The parent passes Ctrl-C on as SIGTERM. A second signal must not interrupt the stopping of servers."""

    def end(*_: object) -> None:
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        sys.exit(1)

    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, end)
    job()
