"""The guide's Go program loses no call in a rolling restart of two scorers, or while one of them refuses."""

import re
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from loadtest.suites.clients.guide import build_go, program
from loadtest.suites.clients.replicated import GRPC_PORT, SCORERS, Failure, Process, wait_until
from loadtest.suites.clients.secure import ACCESS_FLAGS, SecureDeployment

CALLS = 5000


def fail_over_in_go(kvatlas: Path, simulator: Path, folder: Path, cleanup: ExitStack) -> None:
    # A call is then nearly always in flight.
    executable = build_go(program("go", folder).replace("100 * time.Millisecond", "time.Millisecond"), folder)
    deployment = SecureDeployment(kvatlas, folder, cleanup)
    deployment.start(simulator)
    clients = deployment.start_program("go", [str(executable)], cleanup)
    wait_until("the first calls", lambda: all(map(deployment.calls, clients)))

    for host in SCORERS:
        deployment.by_host[host].restart()
        wait_until(f"the readiness of {host}", partial(deployment.ask_scorer, host, "/readyz"))
    expect_no_loss("a rolling restart", deployment, clients, more_calls=100)

    # Without the model's tokenizer, a scorer is ready and refuses every chat.
    refusing = SCORERS[0]
    deployment.by_host[refusing].stop()
    deployment.start_role("scorer", refusing, "--grpc", f"{refusing}:{GRPC_PORT}", *ACCESS_FLAGS)
    wait_until("the first refusals", lambda: refusals_of(deployment, refusing) > 500)

    before = refusals_of(deployment, refusing)
    expect_no_loss(f"{CALLS} more calls while one scorer refuses", deployment, clients, more_calls=CALLS)
    refusals = refusals_of(deployment, refusing) - before
    print(f"that scorer has refused {refusals} attempts", flush=True)
    if refusals < 0.4 * CALLS * len(clients):
        raise Failure("the refusing scorer has not had its share of the calls")


def expect_no_loss(phase: str, deployment: SecureDeployment, clients: list[Process], more_calls: int) -> None:
    """Waits for so many more calls of each client, and then checks all since its start."""
    goals = {client: len(deployment.calls(client)) + more_calls for client in clients}
    wait_until(f"{more_calls} calls", lambda: all(len(deployment.calls(client)) >= goals[client] for client in clients))

    for client in clients:
        calls = deployment.calls(client)
        print(f"{client.log.stem}: {calls.count(False)} of {len(calls)} calls lost after {phase}", flush=True)
        if not all(calls):
            raise Failure(f"{client.log.stem} has lost calls")


def refusals_of(deployment: SecureDeployment, host: str) -> int:
    pattern = r'^kvatlas_scorer_requests_total\S*="failed_precondition"\S* (\d+)'
    return sum(map(int, re.findall(pattern, deployment.ask_scorer(host, "/metrics"), re.MULTILINE)))
