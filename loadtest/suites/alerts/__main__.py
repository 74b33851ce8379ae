"""Tests the chart's alerts and panels with a real Prometheus, which scrapes gateways or a replicated index service."""

import argparse
import re
import shutil
import signal
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

from loadtest.suites.alerts import chart
from loadtest.suites.alerts.deployment import Failure
from loadtest.suites.alerts.fleet import Fleet
from loadtest.suites.alerts.index_service import IndexService
from loadtest.suites.alerts.on_call import ENGINE_KINDS, FAULTS, planned_changes
from loadtest.suites.alerts.overload import MEASUREMENTS
from loadtest.suites.alerts.scenarios import SCENARIOS

IN_REAL_TIME = [*FAULTS, "planned-changes"]
BUILD = chart.ROOT / "target/debug"


def run_unit_tests(folder: Path) -> None:
    """These run in simulated time, so they test the rules with their real durations."""
    stores = [f"stores[{at}].name={name},stores[{at}].matchLabels.store={name}" for at, name in enumerate("ab")]
    rule_files = {
        "alerts": chart.rule_file(is_fast=False),
        "index_service": chart.Release(chart.INDEX_SERVICE).rules(),
        "gateway": chart.Release("size=small,frontEnd=gateway").rules(),
        "several_stores": chart.Release(",".join([chart.INDEX_SERVICE, *stores])).rules(),
    }
    for name, rules in rule_files.items():
        # Otherwise each test would have to repeat its alert's summary.
        without_summaries = re.sub(r"^ +(annotations|summary):.*\n", "", rules, flags=re.MULTILINE)
        (folder / f"{name}.rules").write_text(without_summaries)
    tests = [shutil.copy(path, folder) for path in sorted(Path(__file__).with_name("unit_tests").iterdir())]

    if subprocess.run(["promtool", "test", "rules", *tests], check=False).returncode != 0:
        raise Failure("promtool's output above says which rule")


def run(name: str, arguments: argparse.Namespace, folder: Path) -> None:
    if name == "unit-tests":
        run_unit_tests(folder)
        return

    with ExitStack() as cleanup:
        if name not in IN_REAL_TIME:
            (SCENARIOS | MEASUREMENTS)[name](Fleet(arguments.kvatlas.resolve(), folder, cleanup))
            return

        # A build may replace the programs while pods restart.
        kvatlas = Path(shutil.copy(arguments.kvatlas, folder / "kvatlas"))
        simulator = Path(shutil.copy(arguments.simulator, folder / "simulator"))
        service = IndexService(kvatlas, simulator, arguments.chart, folder, cleanup)
        if name in FAULTS:
            FAULTS[name](service)
        else:
            planned_changes(service, ENGINE_KINDS[arguments.engines], arguments.minutes)


def parse_arguments() -> argparse.Namespace:
    usual = ["unit-tests", *SCENARIOS]
    further = [*MEASUREMENTS, *IN_REAL_TIME]
    parser = argparse.ArgumentParser(prog="python3 -m loadtest.suites.alerts", description=__doc__)
    parser.add_argument("scenarios", nargs="*", help=f"default: {', '.join(usual)}; also: {', '.join(further)}")
    parser.add_argument("--kvatlas", type=Path, default=BUILD / "kvatlas", help="default: %(default)s")
    parser.add_argument("--simulator", type=Path, default=BUILD / "loadtest-engine-sim", help="default: %(default)s")
    parser.add_argument("--minutes", type=float, default=30, help="for how long planned-changes begins new changes")
    parser.add_argument("--engines", choices=ENGINE_KINDS, default="mixed", help="the engines of planned-changes")
    parser.add_argument("--chart", type=Path, default=chart.CHART, help="for the scenarios that run in real time")
    arguments = parser.parse_args()
    arguments.scenarios = arguments.scenarios or usual

    for name in arguments.scenarios:
        if name not in usual + further:
            parser.error(f"there is no scenario {name}; choose among {', '.join(usual + further)}")
    for program in ("helm", "promtool"):
        if not shutil.which(program):
            parser.error(f"{program} is missing; run ./test.sh --prepare, and set the PATH that it prints")
    if arguments.scenarios == ["unit-tests"]:
        return arguments

    if not shutil.which("prometheus"):
        parser.error("prometheus is not on the PATH; Debian's package prometheus has it")
    if not arguments.kvatlas.is_file():
        parser.error(f"{arguments.kvatlas} is missing; run cargo build -p kvatlas, or give --kvatlas")
    if set(arguments.scenarios) & set(IN_REAL_TIME) and not arguments.simulator.is_file():
        parser.error(f"{arguments.simulator} is missing; run cargo build -p loadtest-engines, or give --simulator")
    return arguments


def main() -> int:
    arguments = parse_arguments()
    # Like Ctrl-C, this stops the scenario's processes.
    signal.signal(signal.SIGTERM, signal.default_int_handler)

    failures = 0
    for name in arguments.scenarios:
        folder = Path(tempfile.mkdtemp(prefix=f"kvatlas-alerts-{name}-"))
        try:
            run(name, arguments, folder)
        except Failure as failure:
            failures += 1
            print(f"FAILED {name}: {failure}. The logs are in {folder}", flush=True)
        else:
            shutil.rmtree(folder)
            print(f"ok {name}", flush=True)
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
