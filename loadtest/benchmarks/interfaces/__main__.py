"""Measures the CPU time and latency of every interface with every kind of prompt, beside the simplest alternatives."""

import argparse
import os
import shutil
import signal
import sys
import tempfile
from fnmatch import fnmatch
from pathlib import Path

from loadtest.benchmarks.interfaces.plan import ALTERNATIVES, INPUTS, INTERFACES, MODELS, TURNS, Cell, Settings, cells
from loadtest.benchmarks.interfaces.tools import VLLM_VERSION, Tools
from loadtest.harness.install import REPOSITORY, Installation
from loadtest.harness.processes import Failure
from loadtest.real_engines.releases.release import Release


def arguments() -> argparse.Namespace:
    target = Path(os.environ.get("CARGO_TARGET_DIR", REPOSITORY / "target"))
    parser = argparse.ArgumentParser(prog="python3 -m loadtest.benchmarks.interfaces", description=__doc__)
    parser.add_argument("--kvatlas", type=Path, default=target / "release/kvatlas", help="default: %(default)s")
    parser.add_argument("--baseline", type=Path, help="another kvatlas, which gets the same calls")
    parser.add_argument("--llm-d", type=Path, help="llm-d's endpoint picker with the plugin; default: build it")

    for name, known in [("interfaces", INTERFACES), ("models", MODELS), ("inputs", INPUTS), ("turns", TURNS)]:
        parser.add_argument(f"--{name}", nargs="+", metavar="PATTERN", help=f"of {', '.join(known)}")
    parser.add_argument("--without", nargs="+", default=[], choices=ALTERNATIVES, help="alternatives to leave out")

    parser.add_argument("--seed", type=int, default=1, help="of all prompts; default: %(default)s")
    parser.add_argument("--seconds", type=float, default=0.15, help="of calls for each figure; default: %(default)s")
    parser.add_argument("--calls", type=int, default=2, help="the fewest calls for a figure; default: %(default)s")
    parser.add_argument("--engines", type=int, default=16, help="default: %(default)s")
    parser.add_argument("--folder", type=Path, default=target / "live", help="needs 7 GB; default: %(default)s")
    parser.add_argument("--python", help="a Python 3.12 for vLLM, if python3.12 is not on the path")

    args = parser.parse_args()
    for program in filter(None, [args.kvatlas, args.baseline, args.llm_d]):
        if not program.is_file():
            parser.error(f"{program} is missing")
    if args.calls < 1 or args.engines < 1:
        parser.error("--calls and --engines must be at least 1")
    return args


def chosen_cells(args: argparse.Namespace) -> list[Cell]:
    def matching(known: list[str], patterns: list[str] | None) -> list[str]:
        for pattern in patterns or []:
            if not any(fnmatch(name, pattern) for name in known):
                sys.exit(f"{pattern} matches nothing; expected some of {', '.join(known)}")
        return [name for name in known if any(fnmatch(name, pattern) for pattern in patterns or ["*"])]

    return cells(
        matching(INTERFACES, args.interfaces),
        matching(MODELS, args.models),
        matching(list(INPUTS), args.inputs),
        matching(TURNS, args.turns),
        crosses_all=bool(args.interfaces and args.models),
    )


def main() -> None:
    args = arguments()
    chosen = chosen_cells(args)
    if not chosen:
        sys.exit("no cell is left. Name both --interfaces and --models for a pair that the default run lacks.")

    installation = Installation(args.folder.resolve())
    release = Release.installed("vllm", VLLM_VERSION, installation, args.python)
    # gRPC, ZeroMQ and the tokenizers are among vLLM's packages.
    if not installation.is_active:
        environment = os.environ | {"PYTHONPATH": str(REPOSITORY / "proto/python")}
        os.execve(installation.python, [str(installation.python), *sys.orig_argv[1:]], environment)

    tools = Tools(release, args.llm_d and args.llm_d.resolve())
    tools.install(needs_llm_d=any(cell.interface == "llm-d" for cell in chosen))

    from loadtest.harness.namespace import enter_own_network

    folder = Path(tempfile.mkdtemp(prefix="kvatlas-speed-"))
    programs = {name: path.resolve() for name in ("kvatlas", "baseline") if (path := getattr(args, name))}
    settings = Settings(programs, args.without, args.seed, args.seconds, args.calls, args.engines, folder)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        # The imports below start threads, which a user namespace does not allow before.
        enter_own_network()
        from loadtest.benchmarks.interfaces.run import Run
        from loadtest.benchmarks.interfaces.table import report

        rows = Run(settings, tools).measure(chosen)
    except Failure as failure:
        sys.exit(f"{failure}. The logs are in {folder}")

    print(report(rows, settings))
    if any(row.figures["kvatlas"].problems for row in rows):
        sys.exit(f"Some of KVAtlas's answers were refusals, fallbacks or wrong. The logs are in {folder}")
    shutil.rmtree(folder)


if __name__ == "__main__":
    main()
