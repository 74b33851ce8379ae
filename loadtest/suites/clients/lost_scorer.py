"""The guide's programs call two scorers with TLS and a token, while one freezes and then loses its link.

The suite starts this file in a new network namespace.
"""

import signal
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

from loadtest.suites.clients.replicated import SCORERS, Failure, Process, wait_until
from loadtest.suites.clients.secure import SecureDeployment

LOST = SCORERS[0]
SECONDS_TO_LEAVE = 15
# Long enough for a client to give up its first attempt to connect again, which takes 20 s.
SECONDS_WATCHED = 40


def expect_to_survive(deployment: SecureDeployment, fault: str, lose_scorer: Callable[[], None]) -> None:
    with ExitStack() as cleanup:
        programs = deployment.start_program(f"{fault}-python", [sys.executable, "-u", "score.py"], cleanup)
        programs += deployment.start_program(f"{fault}-go", ["./score"], cleanup)
        watch(programs, deployment.calls, lose_scorer)


def watch(programs: list[Process], calls: Callable[[Process], list[bool]], lose_scorer: Callable[[], None]) -> None:
    wait_until("calls that succeed", lambda: all(sum(calls(program)[-30:]) == 30 for program in programs))
    before = {program: len(calls(program)) for program in programs}
    failures: dict[Process, list[float]] = {program: [] for program in programs}

    lose_scorer()
    began = time.monotonic()
    while (seconds := time.monotonic() - began) < SECONDS_WATCHED:
        for program, times in failures.items():
            failed = calls(program)[before[program] :].count(False)
            times.extend([seconds] * (failed - len(times)))
        time.sleep(0.1)

    for program, times in failures.items():
        name = program.log.stem
        count = len(calls(program)) - before[program]
        if not times:
            raise Failure(f"{name} has not called the lost scorer")

        print(f"{name}: {len(times)} of {count} calls failed, the last after {times[-1]:.1f} s", flush=True)
        if times[-1] > SECONDS_TO_LEAVE or count < 5 * SECONDS_WATCHED:
            raise Failure(f"{name} has not gone on with the other scorer within {SECONDS_TO_LEAVE} s")


def cut_link() -> None:
    """Drops packets as they arrive, so that no sender gets an error."""
    chain = f"type filter hook input priority 0; ip daddr {LOST} drop; ip saddr {LOST} drop;"
    subprocess.run(["nft", f"table ip cut {{ chain input {{ {chain} }}; }}"], check=True)


def run(kvatlas: str, simulator: Path, folder: Path, cleanup: ExitStack) -> None:
    if subprocess.check_output(["ip", "link", "show", "up"]):
        raise Failure("this network is in use; run python -m loadtest.suites.clients, which makes a new one")
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)

    deployment = SecureDeployment(Path(kvatlas), folder, cleanup)
    deployment.start(simulator)
    lost = deployment.by_host[LOST].running

    expect_to_survive(deployment, "frozen", lambda: lost.send_signal(signal.SIGSTOP))

    lost.send_signal(signal.SIGCONT)
    wait_until("the scorer that was frozen", lambda: deployment.lists_engine(LOST))
    expect_to_survive(deployment, "cut-off", cut_link)


def main(kvatlas: str, simulator: str, folder: str) -> None:
    try:
        with ExitStack() as cleanup:
            run(kvatlas, Path(simulator), Path(folder), cleanup)
    except Failure as failure:
        sys.exit(str(failure))


if __name__ == "__main__":
    main(*sys.argv[1:])
