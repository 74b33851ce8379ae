"""Records the prompts, cache layouts, metrics and defaults of an engine's release, and prints what differs."""

import argparse
import os
import signal
import sys
from pathlib import Path
from subprocess import CalledProcessError

from loadtest.harness.install import REPOSITORY, Installation
from loadtest.harness.processes import Failure
from loadtest.real_engines.releases.release import Release

PAIRED_RELEASES = [("vllm", "0.36.0"), ("sglang", "1.0.2")]


def arguments() -> argparse.Namespace:
    target = Path(os.environ.get("CARGO_TARGET_DIR", REPOSITORY / "target"))
    parser = argparse.ArgumentParser(prog="python3 -m loadtest.real_engines.releases", description=__doc__)
    parser.add_argument("engine", choices=["vllm", "sglang", "pairs"], help="pairs runs 'pairs/*' for both engines")
    parser.add_argument("version", nargs="?", help="as on PyPI, such as 0.36.0, or newest")
    parser.add_argument("checks", nargs="*", default=["*"], help="patterns, as in 'layouts/gemma*'; default: all")
    parser.add_argument("--kvatlas", type=Path, default=target / "release/kvatlas", help="default: %(default)s")
    parser.add_argument("--folder", type=Path, default=target / "live", help="needs 7 GB; default: %(default)s")
    parser.add_argument("--python", help="a Python 3.12 for the engine, if python3.12 is not on the path")
    parser.add_argument("--again", action="store_true", help="replace the recordings of an earlier run")
    parser.add_argument("--late", action="store_true", help="start KVAtlas when the engine's cache is warm")
    parser.add_argument("--show", type=int, default=5, help="differences to print per check; default: %(default)s")

    args = parser.parse_intermixed_args()
    if (args.engine == "pairs") == bool(args.version):
        parser.error("vllm and sglang need a version, and pairs takes none")
    return args


def main() -> None:
    args = arguments()
    if not args.kvatlas.is_file():
        sys.exit(f"no kvatlas at {args.kvatlas}. Run `cargo build --release --bin kvatlas`, or give --kvatlas.")

    installation = Installation(args.folder.resolve())
    named, patterns = [(args.engine, args.version)], args.checks
    if args.engine == "pairs":
        named, patterns = PAIRED_RELEASES, ["pairs/*"]

    releases = []
    for engine, version in named:
        try:
            releases.append(Release.installed(engine, version, installation, args.python))
        except CalledProcessError:
            sys.exit(f"{engine} {version} could not be installed. The installer's reason is above.")

    # ZeroMQ and the tokenizer are among vLLM's packages.
    if not installation.is_active:
        os.execv(installation.python, [str(installation.python), *sys.orig_argv[1:]])
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    from loadtest.real_engines.releases.checks import Checks

    is_equal = True
    try:
        for release in releases:
            print(release.engine, release.version, flush=True)
            is_equal &= Checks(release, args.kvatlas.resolve(), args.again, args.late, args.show).run(patterns)
    except Failure as failure:
        sys.exit(str(failure))
    sys.exit(0 if is_equal else 1)


if __name__ == "__main__":
    main()
