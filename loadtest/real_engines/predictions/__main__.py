"""Installs real vLLM and SGLang for processors, and compares the predictions of KVAtlas with their figures."""

import argparse
import os
import signal
import sys
from pathlib import Path

from loadtest.harness.engines import all_engines
from loadtest.harness.install import REPOSITORY, Installation
from loadtest.harness.processes import Failure


def arguments() -> argparse.Namespace:
    target = Path(os.environ.get("CARGO_TARGET_DIR", REPOSITORY / "target"))
    parser = argparse.ArgumentParser(prog="python3 -m loadtest.real_engines.predictions", description=__doc__)
    parser.add_argument("scenarios", nargs="*", default=["*"], help="names or patterns, as in 'vllm-*'; default: all")
    parser.add_argument("--kvatlas", type=Path, default=target / "release/kvatlas", help="default: %(default)s")
    picker_help = "llm-d's endpoint picker with the plugin, for `vllm-llm-d`; default: %(default)s"
    parser.add_argument("--llm-d", type=Path, default=REPOSITORY / "target/epp", help=picker_help)
    parser.add_argument("--folder", type=Path, default=target / "live", help="needs 7 GB; default: %(default)s")
    parser.add_argument("--python", help="a Python 3.12 for the engines, if python3.12 is not on the path")
    parser.add_argument("--keep", action="store_true", help="leave the engines running for the next run")
    parser.add_argument("--idle-seconds", type=float, default=900, help="the wait in `warm`; default: %(default)s")
    only = parser.add_mutually_exclusive_group()
    only.add_argument("--install", action="store_true", help="only install")
    only.add_argument("--stop", action="store_true", help="only stop the engines that --keep has left")
    return parser.parse_args()


def main() -> None:
    args = arguments()
    installation = Installation(args.folder.resolve())
    if args.stop:
        for engine in all_engines(installation).values() if installation.weights.exists() else []:
            engine.stop()
        return
    if not args.install and not args.kvatlas.is_file():
        sys.exit(f"no kvatlas at {args.kvatlas}. Run `cargo build --release --bin kvatlas`, or give --kvatlas.")
    installation.complete(args.python)
    if args.install:
        return
    # The SDKs are among vLLM's packages.
    if not installation.is_active:
        os.execv(installation.python, [str(installation.python), *sys.orig_argv[1:]])
    os.environ["no_proxy"] = "127.0.0.1,127.0.0.2,127.0.0.3,localhost"
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    from loadtest.real_engines.predictions.suite import play_all

    kvatlas, llm_d_picker = args.kvatlas.resolve(), args.llm_d.resolve()
    try:
        sys.exit(
            0 if play_all(installation, kvatlas, llm_d_picker, args.scenarios, args.keep, args.idle_seconds) else 1
        )
    except Failure as failure:
        sys.exit(str(failure))


if __name__ == "__main__":
    main()
