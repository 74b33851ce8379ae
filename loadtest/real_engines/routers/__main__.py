"""Runs vLLM's benchmarks through several routers before the same real vLLMs, and prints the engines' own counts."""

import argparse
import os
import re
import signal
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from subprocess import CalledProcessError

from loadtest.harness.install import REPOSITORY, Installation
from loadtest.harness.processes import Failure, start_all
from loadtest.real_engines.routers.figures import table
from loadtest.real_engines.routers.fleet import Fleet, local_engines
from loadtest.real_engines.routers.own_vllm import installation_with_own_vllm
from loadtest.real_engines.routers.tools import Tools

ROUTERS = ["round-robin", "fixed", "smg:0.7", "vllm-router", "kvatlas", "kvatlas-no-events"]
DEFAULT_WORKLOADS = ["multi-turn", "prefix-repetition", "agents"]
WORKLOADS = [*DEFAULT_WORKLOADS, "multi-turn-rotation"]


def arguments() -> argparse.Namespace:
    target = Path(os.environ.get("CARGO_TARGET_DIR", REPOSITORY / "target"))
    parser = argparse.ArgumentParser(prog="python3 -m loadtest.real_engines.routers", description=__doc__)

    runs = parser.add_argument_group("what to run").add_argument
    routers_help = f"default: {' '.join(ROUTERS)}. The number after smg is its --cache-threshold"
    runs("--routers", nargs="+", type=router_name, default=ROUTERS, metavar="NAME", help=routers_help)
    workloads_help = f"default: {' '.join(DEFAULT_WORKLOADS)}. The chats of multi-turn continue in random order"
    runs("--workloads", nargs="+", choices=WORKLOADS, default=DEFAULT_WORKLOADS, help=workloads_help)
    runs("--seeds", nargs="+", type=int, default=[1, 2, 3, 4, 5], metavar="SEED", help="default: 1 to 5")
    shares_help = "the share of the requests that a second scheduler sends, with one table for each; default: 0 0.25"
    runs("--second-shares", nargs="+", type=share, default=[0, 0.25], metavar="SHARE", help=shares_help)
    runs("--second-router", type=router_name, default="round-robin", metavar="NAME", help="default: %(default)s")
    runs("--kvatlas", type=Path, default=target / "release/kvatlas", help="default: %(default)s")
    runs("--gateways", type=count, default=1, metavar="N", help="KVAtlas gateways with one scorer; default: 1")
    runs("--results", type=Path, help="the folder for figures and logs. Runs that it has are not repeated")

    own = parser.add_argument_group("your own engines, whose caches are emptied before every run").add_argument
    own("--endpoints", nargs="+", type=address, metavar="IP:PORT", help="running vLLMs with the same model")
    own("--tokenizer", help="a folder or a name on the Hugging Face Hub; default: the one that the engines name")

    local = parser.add_argument_group("engines that the command starts").add_argument
    local("--engines", type=count, default=4, metavar="N", help="default: %(default)s")
    local("--usage-details", action="store_true", help="start them with --enable-prompt-tokens-details")
    local("--keep", action="store_true", help="leave them running. The next command uses them as they are")
    local("--stop", action="store_true", help="only stop the engines that --keep has left")

    install = parser.add_argument_group("installation").add_argument
    install("--folder", type=Path, default=target / "live", help="its engines need 7 GB; default: %(default)s")
    install("--python", help="a Python 3.12 for the engines that the command starts, if python3.12 is not on the path")
    return parser.parse_args()


def router_name(text: str) -> str:
    is_smg = re.fullmatch(r"smg:(0(\.\d+)?|1(\.0+)?)", text)
    if not is_smg and text not in ROUTERS:
        raise argparse.ArgumentTypeError(f"{text} is not one of {', '.join(ROUTERS)}, or smg with another threshold")
    return text


def share(text: str) -> float:
    if not 0 <= float(text) < 1:
        raise argparse.ArgumentTypeError(f"{text} must be at least 0 and less than 1")
    return float(text)


def count(text: str) -> int:
    if int(text) < 1:
        raise argparse.ArgumentTypeError(f"{text} must be at least 1")
    return int(text)


def address(text: str) -> str:
    found = re.fullmatch(r"(?:http://)?([^/]+:\d+)(?:/v1)?/?", text)
    if not found:
        raise argparse.ArgumentTypeError(f"{text} is neither IP:PORT nor http://IP:PORT")
    return found[1]


def main() -> None:
    args = arguments()
    installation = Installation(args.folder.resolve())
    if args.stop:
        for engine in local_engines(installation, args.engines, False) if installation.weights.exists() else []:
            engine.stop()
        return

    needs_kvatlas = any(name.startswith("kvatlas") for name in [*args.routers, args.second_router])
    if needs_kvatlas and not args.kvatlas.is_file():
        sys.exit(f"no kvatlas at {args.kvatlas}. Run `cargo build --release --bin kvatlas`, or give --kvatlas.")

    try:
        if args.endpoints:
            installation = installation_with_own_vllm(installation.root)
        else:
            installation.install_environment(args.python)
            installation.install_weights()
        tools = Tools(installation)
        tools.install()
    except CalledProcessError:
        sys.exit("The installation has failed. The installer's reason is above.")

    # The benchmarks need vLLM's packages. Without byte code, importing those takes minutes.
    if not installation.is_active:
        environment = {**os.environ, "PYTHONDONTWRITEBYTECODE": ""}
        os.execve(installation.python, [str(installation.python), *sys.orig_argv[1:]], environment)
    sys.path.append(str(tools.packages))
    signal.signal(signal.SIGTERM, signal.default_int_handler)

    engines = [] if args.endpoints else local_engines(installation, args.engines, args.usage_details)
    try:
        start_all(engines)
        compare(args, tools, Fleet.at(args.endpoints or [engine.address for engine in engines], args.tokenizer))
    except Failure as failure:
        sys.exit(str(failure))
    finally:
        if not args.keep:
            for engine in engines:
                engine.stop()


def compare(args: argparse.Namespace, tools: Tools, fleet: Fleet) -> None:
    from loadtest.real_engines.routers.runs import Setup, result_of

    folder = (args.results or tools.folder / "results" / time.strftime("%Y%m%d-%H%M%S")).resolve()
    print(f"The results and logs go to {folder}", flush=True)

    for workload in args.workloads:
        for second_share in args.second_shares:
            kvatlas = args.kvatlas.resolve()
            setup = Setup(tools, kvatlas, fleet, workload, args.gateways, args.second_router, second_share)
            results = [result_of(setup, kind, seed, folder) for kind, seed in run_order(args.routers, args.seeds)]
            print(f"\n## {setup.title}\n\n{table(results)}\n", flush=True)


def run_order(routers: list[str], seeds: list[int]) -> Iterator[tuple[str, int]]:
    """The routers take turns, and each seed begins with the next one, because a run's position affects its hits."""
    for number, seed in enumerate(seeds):
        first = number % len(routers)
        for kind in routers[first:] + routers[:first]:
            yield kind, seed


if __name__ == "__main__":
    main()
