"""Who is woken, and when. These scenarios run in real time, and print what they measure."""

import itertools
import re
import time
from collections.abc import Callable, Iterator

from loadtest.suites.alerts.deployment import Failure
from loadtest.suites.alerts.index_service import EVALUATION_SECONDS, MODEL, Caller, IndexService

CRITICAL = 'ALERTS{severity="critical",alertstate="firing"}'

# Whether each engine of the fleet listens for KVAtlas, or connects to it.
ENGINE_KINDS = {"listen": [True] * 4, "connect": [False] * 4, "mixed": [True, False] * 2}
ONE_OF_EACH_KIND = [True, False]

# Yields the seconds to wait after each of its steps.
Change = Iterator[float]


def no_ready_scorer(service: IndexService) -> None:
    """Both scorers restart while the store has no majority. No call reaches them, so no metric counts a failure."""
    service.install(ONE_OF_EACH_KIND)

    for node in service.pods_of("store")[1:]:
        service.stop_pod(node)
    # The remaining node serves snapshots until it notices that it is alone.
    time.sleep(10)

    scorers = service.pods_of("scorer")
    for scorer in scorers:
        scorer.is_ready = False
    began = time.monotonic()
    for scorer in scorers:
        service.stop_pod(scorer)
        service.start_pod(scorer)

    wait_for_alert(service, 'alertname="KVAtlasDown",service="q-scorer"', began, limit_seconds=300)
    expect_first_finding(service, "store")
    service.expect('sum(up{service="q-scorer"})', len(scorers))
    print_alerts(service)


def unreadable_pool(service: IndexService) -> None:
    """A rollout gives the ingestors a pool that they cannot read. The engines keep running."""
    service.install([True, True])

    service.pool_flags = ["--manifests=absent.yaml"]
    began = time.monotonic()
    for ingestor in service.pods_of("ingestor"):
        service.stop_pod(ingestor)
        service.start_pod(ingestor)
        service.wait_until_ready(ingestor)

    expect_lasting_loss_of_events(service, began)


def no_pool(service: IndexService) -> None:
    """Without a pool, nothing says that the engines were meant to end."""
    service.pool_flags = []
    service.install([False, False])

    began = time.monotonic()
    for engine in list(service.engines):
        service.remove_engine(engine)

    expect_lasting_loss_of_events(service, began)


def expect_lasting_loss_of_events(service: IndexService, began: float) -> None:
    wait_for_alert(service, 'alertname="KVAtlasNoEvents"', began, limit_seconds=300)

    service.expect("max(kvatlas_scorer_publishers)", 0)
    time.sleep(2 * EVALUATION_SECONDS)
    service.expect('count(ALERTS{alertname="KVAtlasNoEvents",alertstate="firing"})', 1)
    print_alerts(service)


def wrong_model(service: IndexService) -> None:
    service.install(ONE_OF_EACH_KIND)

    service.scheduler.model = "a-model-that-nobody-serves"
    wait_for_alert(service, 'alertname="KVAtlasScoreFailing"', time.monotonic(), limit_seconds=360)
    expect_first_finding(service, service.scheduler.model)

    service.scheduler.model = MODEL
    service.expect(f"count({CRITICAL}) or vector(0)", 0)
    print_alerts(service)


def revoked_token(service: IndexService) -> None:
    service.install(ONE_OF_EACH_KIND)

    service.admit("prometheus")
    began = time.monotonic()
    wait_for_alert(service, 'alertname="KVAtlasScoreFailing"', began, limit_seconds=360)
    expect_first_finding(service, "Score calls")

    # By then, no range of the rule has a successful call any more.
    while time.monotonic() < began + 12 * 60:
        if not service.query(CRITICAL):
            raise Failure("the alert has resolved while the token is revoked")
        time.sleep(5)

    service.admit("prometheus", "scheduler")
    began = time.monotonic()
    service.expect(f"count({CRITICAL}) or vector(0)", 0)
    print(f"the alert has lasted, and resolves {time.monotonic() - began:.0f} s after the token is back", flush=True)
    print_alerts(service)


def stranger(service: IndexService) -> None:
    """A caller with an unknown token calls as often as the scheduler."""
    service.install(ONE_OF_EACH_KIND)

    caller = Caller("a-token-that-is-in-no-list")
    service.start_caller(caller)
    time.sleep(7 * 60)

    print(f"the stranger's statuses: {dict(caller.statuses)}")
    print_alerts(service)
    service.expect('count(ALERTS{alertname="KVAtlasAccessDenied",alertstate="firing"})', 1)
    service.expect(f"count(count_over_time({CRITICAL}[1d])) or vector(0)", 0)


def planned_changes(service: IndexService, engines_listen: list[bool], minutes: float) -> None:
    """All changes take about 25 minutes, and then begin again."""
    service.install(engines_listen)

    def scale_up(service: IndexService) -> Change:
        for listens in engines_listen[len(service.engines) :]:
            service.add_engine(listens=listens)
            yield 15

    began = time.monotonic()
    changes = [roll_engines, restart_kvatlas, scale_down, scale_up, roll_engines, scale_to_zero, scale_up]
    for change in itertools.cycle(changes):
        if time.monotonic() > began + minutes * 60:
            break
        print(f"{time.strftime('%X')} {change.__name__}", flush=True)
        for seconds in change(service):
            time.sleep(seconds)

    # A pending alert may still fire.
    while service.query('ALERTS{alertstate="pending"}') and not service.query('ALERTS{alertstate="firing"}'):
        time.sleep(5)

    print(f"the changes have taken {(time.monotonic() - began) / 60:.1f} minutes")
    print_alerts(service)
    if service.query('count_over_time(ALERTS{alertstate="firing"}[1d])'):
        raise Failure("an alert has fired")


def roll_engines(service: IndexService) -> Change:
    """Lasts longer than most rules wait, and replaces an engine before the previous one is forgotten."""
    for engine in list(service.engines):
        service.add_engine(listens=engine.listens)
        service.remove_engine(engine)
        yield 90


def restart_kvatlas(service: IndexService) -> Change:
    for pod in service.pods:
        service.stop_pod(pod)
        service.start_pod(pod)
        service.wait_until_ready(pod)
        yield 2
    yield 60


def scale_down(service: IndexService) -> Change:
    for engine in service.engines[2:]:
        service.remove_engine(engine)
        yield 30


def scale_to_zero(service: IndexService) -> Change:
    for engine in list(service.engines):
        service.remove_engine(engine)
    yield 6 * 60


def wait_for_alert(service: IndexService, labels: str, began: float, limit_seconds: float) -> None:
    """The alert must be critical."""
    while not service.query(f'ALERTS{{{labels},severity="critical",alertstate="firing"}}'):
        if time.monotonic() > began + limit_seconds:
            print_alerts(service)
            raise Failure(f"no critical alert with {labels} has fired within {limit_seconds} s")
        time.sleep(1)
    print(f"{labels} is critical after {time.monotonic() - began:.0f} s", flush=True)

    for alert in service.firing_alerts():
        print(f"  {alert['severity']} {alert['alertname']}: {alert['summary']}")


def expect_first_finding(service: IndexService, text: str) -> None:
    """The alerts' summaries lead to `kvatlas doctor`."""
    output = service.doctor(service.pods_of("scorer")[0])
    print(output, flush=True)

    findings = re.split(r"^(?:error|warning)\b", output, flags=re.MULTILINE)[1:]
    if not findings or text not in findings[0]:
        raise Failure(f"the first finding of kvatlas doctor does not contain '{text}'")


def print_alerts(service: IndexService) -> None:
    """Prints each period in which an alert was pending or firing."""
    lines = []
    for series in service.query("ALERTS[1d]"):
        labels = series["metric"]
        alert = " ".join(labels[name] for name in ("severity", "alertname", "service") if name in labels)
        for start, seconds in periods([moment for moment, _ in series["values"]]):
            clock = time.strftime("%X", time.localtime(start))
            lines.append((start, f"  {clock} {alert}: {labels['alertstate']} for {seconds:.0f} s"))

    print(f"the scheduler's statuses: {dict(service.scheduler.statuses)}")
    print("\n".join(["alerts:", *(line for _, line in sorted(lines))]), flush=True)


def periods(evaluations: list[float]) -> list[tuple[float, float]]:
    """The start and the length of each run of consecutive evaluations."""
    runs: list[list[float]] = []
    for moment in evaluations:
        if runs and moment - runs[-1][-1] < 1.5 * EVALUATION_SECONDS:
            runs[-1].append(moment)
        else:
            runs.append([moment])
    return [(run[0], len(run) * EVALUATION_SECONDS) for run in runs]


FAULTS: dict[str, Callable[[IndexService], None]] = {
    "no-ready-scorer": no_ready_scorer,
    "unreadable-pool": unreadable_pool,
    "no-pool": no_pool,
    "wrong-model": wrong_model,
    "revoked-token": revoked_token,
    "stranger": stranger,
}
