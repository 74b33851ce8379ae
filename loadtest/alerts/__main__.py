"""Tests the chart's alerts and panels with a real Prometheus, which scrapes two gateways before a failing fleet."""

import argparse
import shutil
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

from chart import ROOT, rule_file
from fleet import Failure, Fleet
from overload import MEASUREMENTS
from scenarios import SCENARIOS


def run_unit_tests(folder: Path) -> None:
    """These run in simulated time, so they test the rules with their real durations."""
    (folder / "rules.yaml").write_text(rule_file(is_fast=False))
    tests = shutil.copy(Path(__file__).with_name("unit_tests.yaml"), folder)

    if subprocess.run(["promtool", "test", "rules", tests], check=False).returncode != 0:
        raise Failure("promtool's output above says which rule")


def run(name: str, kvatlas: Path, folder: Path) -> None:
    if name == "unit-tests":
        run_unit_tests(folder)
        return

    with ExitStack() as cleanup:
        (SCENARIOS | MEASUREMENTS)[name](Fleet(kvatlas, folder, cleanup))


def main() -> int:
    usual = ["unit-tests", *SCENARIOS]
    known = [*usual, *MEASUREMENTS]
    parser = argparse.ArgumentParser(prog="python3 loadtest/alerts", description=__doc__)
    parser.add_argument("scenarios", nargs="*", help=f"default: {', '.join(usual)}; also: {', '.join(MEASUREMENTS)}")
    parser.add_argument("--kvatlas", type=Path, default=ROOT / "target/debug/kvatlas", help="default: %(default)s")
    arguments = parser.parse_args()

    for name in arguments.scenarios:
        if name not in known:
            parser.error(f"there is no scenario {name}; choose among {', '.join(known)}")
    for program in ("prometheus", "promtool"):
        if not shutil.which(program):
            parser.error(f"{program} is not on the PATH; Debian's package prometheus has it")
    if not arguments.kvatlas.is_file():
        parser.error(f"{arguments.kvatlas} is missing; run cargo build -p kvatlas, or give --kvatlas")

    failures = 0
    for name in arguments.scenarios or usual:
        folder = Path(tempfile.mkdtemp(prefix=f"kvatlas-alerts-{name}-"))
        try:
            run(name, arguments.kvatlas.resolve(), folder)
        except Failure as failure:
            failures += 1
            print(f"FAILED {name}: {failure}. The logs are in {folder}", flush=True)
        else:
            shutil.rmtree(folder)
            print(f"ok {name}", flush=True)
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
