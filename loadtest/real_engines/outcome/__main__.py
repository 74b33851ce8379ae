"""Counts the tokens that vLLM's own schedulers compute behind KVAtlas, for each way of calling it."""

import argparse
import json
import os
import re
import shlex
import shutil
import signal
import sys
from dataclasses import replace
from itertools import product
from pathlib import Path
from subprocess import CalledProcessError, call, check_output

from loadtest.harness.install import REPOSITORY, Installation
from loadtest.real_engines.outcome.cells import (
    CALLERS,
    CONDITIONS,
    DEFAULT_CELLS,
    LLM_D_CALLERS,
    LLM_D_CELLS,
    TRAFFIC,
    Cell,
)
from loadtest.real_engines.outcome.llm_d_table import Comparison, comparison_tables
from loadtest.real_engines.outcome.results import Plan
from loadtest.real_engines.outcome.sources import EXAMPLE, GO_MODULE, Schedulers
from loadtest.real_engines.outcome.table import Row, caller_table, gateway_table
from loadtest.real_engines.releases.release import Release

VLLM_VERSION = "0.36.0"
# Any slower, and `epp.speculation` would exceed its maximum.
SLOWDOWNS = range(1, 13)
# llm-d's `crossReplica` needs HPEXPIRE.
REDIS_VERSION_MIN = (7, 4)


def arguments() -> argparse.Namespace:
    target = Path(os.environ.get("CARGO_TARGET_DIR", REPOSITORY / "target"))
    parts = f"Traffic: {' '.join(TRAFFIC)}. Conditions: {' '.join(CONDITIONS)}."
    groups = " ".join(f"With --llm-d, `{group}` is {' '.join(names)}." for group, names in LLM_D_CELLS.items())
    epilog = f"{parts} Default cells: {' '.join(DEFAULT_CELLS)}. {groups}"
    parser = argparse.ArgumentParser(
        prog="python3 -m loadtest.real_engines.outcome", description=__doc__, epilog=epilog
    )

    runs = parser.add_argument_group("what to run").add_argument
    runs("cells", nargs="*", help="each as LAYOUT+TRAFFIC[+CONDITION...]")
    runs("--kvatlas", type=Path, default=target / "release/kvatlas", help="default: %(default)s")
    runs("--baseline", type=Path, help="another build, such as the last release, as a further reference")
    runs("--seeds", nargs="+", type=int, default=[1], metavar="SEED", help="the table has their means; default: 1")
    engine_help = """further arguments of vLLM, as in '{"prefix_cache_retention_interval": null}'"""
    runs("--engine-arguments", type=json_object, default={}, metavar="JSON", help=engine_help)
    runs("--again", action="store_true", help="replace the kept runs of KVAtlas and llm-d in these cells")

    ways = parser.add_argument_group("ways of calling, beside the gateway").add_argument
    callers_help = "default: those of a default cell, none with --scheduler, and all that a cell compares with --llm-d"
    ways("--callers", nargs="*", choices=[*CALLERS, *LLM_D_CALLERS], help=callers_help)
    ways("--example", type=Path, default=EXAMPLE, metavar="FILE", help="a variant of the example scheduler")
    scheduler_help = "a reverse proxy. Placeholders: {port} {grpc} {http} {model} {engines} {slowdown}"
    ways("--scheduler", type=command, metavar="COMMAND", help=scheduler_help)
    only_help = "run only the callers, and the references that they are held against"
    ways("--callers-only", action="store_true", help=only_help)
    llm_d_help = "compare set-ups of llm-d instead. The file is its endpoint picker with KVAtlas's plugin"
    ways("--llm-d", type=Path, metavar="FILE", help=llm_d_help)

    cpu = parser.add_argument_group("CPU time").add_argument
    jobs = min(4, len(os.sched_getaffinity(0)))
    cpu("--jobs", type=int, default=jobs, metavar="N", help="cells at a time; default: %(default)s")
    slowdowns_help = "factors for the clock. A cell that lacks CPU time takes the next one; default: 1 2 4"
    cpu("--slowdowns", nargs="+", type=int, choices=SLOWDOWNS, default=[1, 2, 4], metavar="N", help=slowdowns_help)

    install = parser.add_argument_group("installation").add_argument
    install("--vllm", default=VLLM_VERSION, metavar="VERSION", help="as on PyPI, or newest; default: %(default)s")
    install("--folder", type=Path, default=target / "live", help="needs 7 GB; default: %(default)s")
    install("--python", help="a Python 3.12 for vLLM, if python3.12 is not on the path")

    args = parser.parse_args()
    if args.jobs < 1:
        parser.error("--jobs must be at least 1")
    try:
        cells = [Cell.named(name, args.engine_arguments) for name in cell_names(args)]
        args.cells = list({cell.name: replace(cell, callers=callers_of(cell, args)) for cell in cells}.values())
        check_llm_d_arguments(args)
    except ValueError as error:
        parser.error(str(error))

    if args.callers_only and not any(cell.callers for cell in args.cells):
        parser.error("--callers-only needs a cell with a caller")
    if any("go-example" in cell.callers for cell in args.cells) and not shutil.which("go"):
        parser.error("the caller go-example needs go on the path. Install it, or name other --callers")
    if not args.example.is_file():
        parser.error(f"no example at {args.example}")
    return args


def cell_names(args: argparse.Namespace) -> list[str]:
    if not args.llm_d:
        return list(args.cells or DEFAULT_CELLS)
    return [cell for name in args.cells or LLM_D_CELLS for cell in LLM_D_CELLS.get(name, [name])]


def check_llm_d_arguments(args: argparse.Namespace) -> None:
    for cell in args.cells:
        if conditions := cell.unsupported_conditions(bool(args.llm_d)):
            rule = "cannot be combined with" if args.llm_d else "needs"
            raise ValueError(f"'{conditions[0]}' in the cell {cell.name} {rule} --llm-d")

    if not args.llm_d:
        if callers := [caller for caller in named_callers(args) if caller in LLM_D_CALLERS]:
            raise ValueError(f"the caller {callers[0]} needs --llm-d")
        return

    if args.scheduler or args.baseline:
        raise ValueError("--llm-d cannot be combined with --scheduler or --baseline")
    if not args.llm_d.is_file():
        raise ValueError(f"no endpoint picker at {args.llm_d}. Build the one in router/llm-d")
    if not shutil.which("openssl"):
        raise ValueError("--llm-d needs openssl on the path, for the pickers' certificates. Install it")
    if not any(cell.callers for cell in args.cells):
        raise ValueError("none of these cells compares one of these callers")
    if any("llm-d-redis" in cell.callers for cell in args.cells) and not shutil.which("redis-server"):
        raise ValueError("the caller llm-d-redis needs redis-server on the path. Install it, or name other --callers")
    if (sharing := [cell.name for cell in args.cells if cell.shares_load]) and redis_version() < REDIS_VERSION_MIN:
        raise ValueError(f"the cell {sharing[0]} needs redis-server 7.4 or newer on the path, with its redis-cli")


def redis_version() -> tuple[int, ...]:
    if not (shutil.which("redis-server") and shutil.which("redis-cli")):
        return ()
    found = re.search(r"v=(\d+)\.(\d+)", check_output(["redis-server", "--version"], text=True))
    return tuple(map(int, found.groups())) if found else ()


def callers_of(cell: Cell, args: argparse.Namespace) -> tuple[str, ...]:
    if args.llm_d:
        return tuple(caller for caller in cell.compared_callers() if args.callers is None or caller in args.callers)
    if args.callers is None and not args.scheduler:
        return tuple(DEFAULT_CELLS.get(cell.name, []))
    return tuple(filter(cell.can_run, named_callers(args)))


def named_callers(args: argparse.Namespace) -> list[str]:
    named = [caller for caller in [*CALLERS, *LLM_D_CALLERS] if caller in (args.callers or [])]
    return [*named, "scheduler"] if args.scheduler else named


def command(text: str) -> str:
    words = shlex.split(text)
    if not words or not shutil.which(words[0]):
        raise argparse.ArgumentTypeError(f"'{text}' does not begin with a program")
    if "{port}" not in text:
        raise argparse.ArgumentTypeError("the command needs {port}, on which the scheduler must listen")
    return text


def json_object(text: str) -> dict[str, object]:
    return {**json.loads(text)}


def main() -> None:
    args = arguments()
    for program in filter(None, [args.kvatlas, args.baseline]):
        if not program.is_file():
            sys.exit(f"no kvatlas at {program}. Run `cargo build --release --bin kvatlas`, or name another file.")

    installation = Installation(args.folder.resolve())
    try:
        release = Release.installed("vllm", args.vllm, installation, args.python)
    except CalledProcessError:
        sys.exit(f"vLLM {args.vllm} could not be installed. The installer's reason is above.")

    environment = os.environ | release.environment() | {"TOKENIZERS_PARALLELISM": "false"}
    if not installation.is_active or environment != os.environ:
        os.execve(installation.python, [str(installation.python), *sys.orig_argv[1:]], environment)
    signal.signal(signal.SIGTERM, signal.default_int_handler)

    for caller in named_callers(args):
        if left_out := [cell.name for cell in args.cells if caller not in cell.callers]:
            print(f"The caller {caller} cannot run in {', '.join(left_out)}.", file=sys.stderr)
    cells = [cell for cell in args.cells if cell.callers or not (args.callers_only or args.llm_d)]

    baseline = args.baseline.resolve() if args.baseline else None
    go_example = release.folder / "go-example"
    if any("go-example" in cell.callers for cell in cells):
        build_go_example(go_example)

    llm_d = args.llm_d.resolve() if args.llm_d else None
    schedulers = Schedulers(args.example.resolve(), go_example, args.scheduler or "", llm_d)
    root = release.folder / "outcome"
    plan = Plan(root, args.kvatlas.resolve(), baseline, args.seeds, args.slowdowns, schedulers, args.callers_only)
    if args.again:
        discard_runs(plan, cells)
    try:
        complete(plan, cells, args.jobs)
    except KeyboardInterrupt:
        sys.exit("Interrupted. The finished runs are kept.")

    rows = print_tables(plan, cells)
    print(*(flaw for row in rows for flaws in row.flaws.values() for flaw in flaws), sep="\n")
    sys.exit(0 if all(row.is_ok for row in rows) else 1)


def build_go_example(program: Path) -> None:
    """The flags keep the program, and so its kept runs, the same from commit to commit."""
    if call(["go", "build", "-buildvcs=false", "-trimpath", "-o", program, "./examples/scheduler"], cwd=GO_MODULE):
        sys.exit("The Go example could not be built. The compiler's reason is above.")


def print_tables(plan: Plan, cells: list[Cell]) -> list[Row] | list[Comparison]:
    if plan.schedulers.llm_d:
        comparisons = [Comparison(plan, cell) for cell in cells]
        print(*comparison_tables(comparisons), sep="\n\n", end="\n\n")
        return comparisons

    rows = [Row(plan, cell) for cell in cells]
    if not plan.callers_only:
        print(gateway_table(rows, bool(plan.baseline)), end="\n\n")
    print(caller_table(rows), end="\n\n")
    return rows


def discard_runs(plan: Plan, cells: list[Cell]) -> None:
    for cell, seed, slowdown in product(cells, plan.seeds, plan.slowdowns):
        for run in plan.runs_at(cell, seed, slowdown).values():
            if run.is_real_time:
                shutil.rmtree(run.folder, ignore_errors=True)


def complete(plan: Plan, cells: list[Cell], jobs: int) -> None:
    due = [cell for cell in cells if any(plan.due(cell, seed) for seed in plan.seeds)]
    print(f"Running {len(due)} of {len(cells)} cells. Results and logs are in {plan.root}", file=sys.stderr, flush=True)
    if not due:
        return

    from loadtest.real_engines.releases.absent_gpu import pretend_gpu

    pretend_gpu()
    from loadtest.real_engines.outcome.forks import run_cells

    run_cells(plan, due, jobs)


if __name__ == "__main__":
    main()
