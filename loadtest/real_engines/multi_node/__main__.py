"""Runs real vLLM and SGLang with ranks on two nodes, and checks that KVAtlas loads and indexes all of them."""

import argparse
import os
import signal
import sys
from pathlib import Path

from loadtest.harness.install import REPOSITORY, Installation
from loadtest.harness.processes import Failure
from loadtest.real_engines.multi_node import network
from loadtest.real_engines.multi_node.topologies import TOPOLOGIES


def arguments() -> argparse.Namespace:
    target = Path(os.environ.get("CARGO_TARGET_DIR", REPOSITORY / "target"))
    parser = argparse.ArgumentParser(prog="python3 -m loadtest.real_engines.multi_node", description=__doc__)
    parser.add_argument("topologies", nargs="*", help=f"of {', '.join(TOPOLOGIES)}; default: all")
    parser.add_argument("--ranks-per-node", type=int, default=1, help="default: %(default)s")
    parser.add_argument("--conversations", type=int, default=200, help="for each front end; default: %(default)s")
    parser.add_argument("--kvatlas", type=Path, default=target / "release/kvatlas", help="default: %(default)s")
    parser.add_argument("--folder", type=Path, default=target / "live", help="needs 7 GB; default: %(default)s")
    parser.add_argument("--python", help="a Python 3.12 for the engines, if python3.12 is not on the path")

    args = parser.parse_args()
    if unknown := set(args.topologies) - set(TOPOLOGIES):
        parser.error(f"no topology is called {unknown.pop()}. There are: {' '.join(TOPOLOGIES)}")
    return args


def main() -> None:
    args = arguments()
    if not args.kvatlas.is_file():
        sys.exit(f"no kvatlas at {args.kvatlas}. Run `cargo build --release --bin kvatlas`, or give --kvatlas.")
    installation = Installation(args.folder.resolve())
    installation.complete(args.python)

    # The SDKs are among vLLM's packages.
    os.environ["no_proxy"] = "*"
    network.enter(str(installation.python))
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    from loadtest.real_engines.multi_node.check import check_topology

    has_held = True
    for name in args.topologies or TOPOLOGIES:
        print(name, flush=True)
        topology = TOPOLOGIES[name](installation, args.ranks_per_node)
        try:
            has_held &= check_topology(installation, args.kvatlas.resolve(), topology, args.conversations)
        except Failure as failure:
            print(f"  NOT RIGHT: {failure}", flush=True)
            has_held = False
    sys.exit(0 if has_held else 1)


if __name__ == "__main__":
    main()
