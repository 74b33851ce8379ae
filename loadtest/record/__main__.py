"""Records the prompts and cache layouts of an engine's release, without weights, and prints where KVAtlas differs."""

import argparse
import os
import signal
import sys
from pathlib import Path
from subprocess import CalledProcessError

sys.path.insert(1, str(Path(__file__).resolve().parents[1] / "live"))

from install import REPOSITORY, Installation
from processes import Failure
from release import Release


def arguments() -> argparse.Namespace:
    target = Path(os.environ.get("CARGO_TARGET_DIR", REPOSITORY / "target"))
    parser = argparse.ArgumentParser(prog="python3 loadtest/record", description=__doc__)
    parser.add_argument("engine", choices=["vllm", "sglang"])
    parser.add_argument("version", help="as on PyPI, such as 0.36.0")
    parser.add_argument("checks", nargs="*", default=["*"], help="patterns, as in 'layouts/gemma*'; default: all")
    parser.add_argument("--kvatlas", type=Path, default=target / "release/kvatlas", help="default: %(default)s")
    parser.add_argument("--folder", type=Path, default=target / "live", help="needs 7 GB; default: %(default)s")
    parser.add_argument("--python", help="a Python 3.12 for the engine, if python3.12 is not on the path")
    parser.add_argument("--again", action="store_true", help="replace the recordings of an earlier run")
    parser.add_argument("--late", action="store_true", help="start KVAtlas when the engine's cache is warm")
    parser.add_argument("--show", type=int, default=5, help="differences to print per check; default: %(default)s")
    return parser.parse_intermixed_args()


def main() -> None:
    args = arguments()
    if not args.kvatlas.is_file():
        sys.exit(f"no kvatlas at {args.kvatlas}. Run `cargo build --release --bin kvatlas`, or give --kvatlas.")

    installation = Installation(args.folder.resolve())
    release = Release(args.engine, args.version, installation)
    try:
        release.install(args.python)
    except CalledProcessError:
        sys.exit(f"{args.engine} {args.version} could not be installed. The installer's reason is above.")

    # ZeroMQ and the tokenizer are among vLLM's packages.
    if Path(sys.prefix) != installation.python.parents[1]:
        os.execv(installation.python, [str(installation.python), *sys.argv])
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    from checks import Checks

    checks = Checks(release, args.kvatlas.resolve(), args.again, args.late, args.show)
    try:
        sys.exit(0 if checks.run(args.checks) else 1)
    except Failure as failure:
        sys.exit(str(failure))


if __name__ == "__main__":
    main()
