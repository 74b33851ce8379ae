"""Installs, upgrades and breaks the chart under load, in namespaces of its own in the cluster that kubectl reaches."""

import argparse
import signal
import sys
import time
from fnmatch import fnmatch
from pathlib import Path

from loadtest.suites.kubernetes.cluster import Failure, Namespace, Skipped
from loadtest.suites.kubernetes.release import REPOSITORY, Release, Version
from loadtest.suites.kubernetes.scenarios import SCENARIOS


def image(text: str) -> str:
    if ":" not in text.rsplit("/", 1)[-1]:
        raise argparse.ArgumentTypeError(f"{text} has no tag; write REPOSITORY:TAG")
    return text


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python3 -m loadtest.suites.kubernetes", description=__doc__)
    parser.add_argument("scenarios", nargs="*", default=["*"], help=f"names or patterns of: {', '.join(SCENARIOS)}")
    parser.add_argument("--image", type=image, required=True, help="of this checkout")
    parser.add_argument("--engine-image", required=True, help="with loadtest-engine-sim as its entry point")
    parser.add_argument("--previous-chart", type=Path, help="of the release that upgrades begin with")
    parser.add_argument("--previous-image", type=image, help="of that release")
    parser.add_argument("--keep", action="store_true", help="leave the namespace of a scenario that fails")
    args = parser.parse_args()
    if bool(args.previous_chart) != bool(args.previous_image):
        parser.error("--previous-chart and --previous-image belong together")
    for pattern in args.scenarios:
        if not any(fnmatch(name, pattern) for name in SCENARIOS):
            parser.error(f"no scenario is called {pattern}. There are: {' '.join(SCENARIOS)}")
    return args


def play(name: str, args: argparse.Namespace) -> bool:
    """Returns whether nothing failed."""
    current = Version(REPOSITORY / "deploy/chart", args.image)
    previous = Version(args.previous_chart, args.previous_image) if args.previous_chart else None
    space, began, has_failed = Namespace(), time.monotonic(), False
    print(f"{name}, in namespace {space.name}", flush=True)
    try:
        SCENARIOS[name](Release(space, current, previous, args.engine_image))
        print(f"ok: {name}, {time.monotonic() - began:.0f} s", flush=True)
    except Skipped as reason:
        print(f"skipped: {name} {reason}", flush=True)
    except Failure as failure:
        has_failed = True
        print(f"FAILED: {name}: {failure}", flush=True)
        print(space.kubectl("get", "pods"), flush=True)
    finally:
        if not (has_failed and args.keep):
            space.delete()
    return not has_failed


def main() -> None:
    args = arguments()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    names = [name for name in SCENARIOS if any(fnmatch(name, pattern) for pattern in args.scenarios)]
    try:
        held = [play(name, args) for name in names]
    except (Failure, FileNotFoundError) as failure:
        sys.exit(f"the suite needs kubectl, helm and a cluster: {failure}")
    sys.exit(0 if all(held) else 1)


if __name__ == "__main__":
    main()
