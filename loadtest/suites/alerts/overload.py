"""Measures two gateways whose scorers are short of CPU time. Needs an optimized build, and the right to make cgroups.

An answer is in time if a gateway has routed by it. A scorer's capacity is its rate of such answers for clients that
wait for theirs, scaled up to its whole CPU quota.
"""

import json
import re
import signal
import subprocess
import time
from collections.abc import Callable
from dataclasses import dataclass

from loadtest.suites.alerts.chart import ROOT
from loadtest.suites.alerts.chats import Chats
from loadtest.suites.alerts.cpu_quota import confine
from loadtest.suites.alerts.deployment import WITHOUT_PROXY, Failure, free_address
from loadtest.suites.alerts.engine import MODEL, Engine, KeepAliveHandler
from loadtest.suites.alerts.fleet import Fleet

SCORER_CORES = 0.1
MEASURED_SECONDS = 30
RECOVERY_SECONDS = 2
REJOIN_SECONDS = 10
# The chart's readiness probe has this timeout.
PROBE_SECONDS = 2


@dataclass
class Rates:
    """Per second."""

    requests: float
    in_time: float
    # Refused by a scorer, or held back by a gateway.
    busy: float
    refused: float
    scorers_cpu_seconds: float


class Cluster:
    """A store, confined scorers, and two gateways before one engine. Lists of addresses are of operators' ports."""

    def __init__(self, fleet: Fleet, scorers: int) -> None:
        self.fleet = fleet
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self.oldest_index_seconds = 0.0

        engine = Engine(KeepAliveHandler)
        fleet.cleanup.callback(engine.stop)
        store = free_address()
        grpc_addresses = [free_address() for _ in range(scorers)]
        clients_addresses = [free_address(), free_address()]
        configuration = {
            "store": {"backend": "raft", "addresses": [store], "peers": {1: store}, "bootstrap": True},
            "epp": {"endpoints": [engine.address], "scorers": grpc_addresses},
        }
        (fleet.folder / "kvatlas.yaml").write_text(json.dumps(configuration))

        model = f"--model={MODEL}={ROOT}/testdata/vllm/model"
        self.start("store", "--node-id=1", f"--listen={store}", "--data=store")
        self.scorers = [self.start("scorer", f"--grpc={address}", model) for address in grpc_addresses]
        self.gateways = [self.start("gateway", f"--listen={address}") for address in clients_addresses]
        fleet.start_prometheus(list(self.processes))
        fleet.expect("sum(kvatlas_scorer_live)", scorers)
        fleet.expect("sum(inference_pool_ready_pods)", 2)
        print(f"dashboard: http://{self.gateways[0]}/", flush=True)

        self.chats = Chats(clients_addresses, fleet.cleanup)
        self.chats.send_in_turn(2, seconds=3)
        for scorer in self.scorers:
            confine(self.processes[scorer], SCORER_CORES, fleet.cleanup)

    def start(self, role: str, *flags: str) -> str:
        address = free_address()
        command = [str(self.fleet.kvatlas), role, "--config=kvatlas.yaml", f"--http={address}", *flags]
        self.processes[address] = self.fleet.start_process(f"{role}-{len(self.processes)}", command)
        return address

    def measure(self, work: Callable[[], None]) -> Rates:
        before = self.counters()
        began = time.monotonic()
        work()
        after = self.counters()
        seconds = time.monotonic() - began
        return Rates(*((last - first) / seconds for first, last in zip(before, after, strict=True)))

    def counters(self) -> list[float]:
        """In the order of `Rates`."""
        of_gateways = "".join(get(f"{address}/metrics") for address in self.gateways)
        of_scorers = "".join(get(f"{address}/metrics") for address in self.scorers)
        metrics = of_gateways + of_scorers
        return [
            total(metrics, r"kvatlas_epp_decisions_total\S*"),
            total(metrics, r'kvatlas_epp_decisions_total{mode="tracking"}'),
            total(metrics, r'kvatlas_epp_fallbacks_total{reason="scorer_busy"}'),
            total(metrics, r"kvatlas_scorer_requests_total\S*resource_exhausted\S*"),
            total(of_scorers, "process_cpu_seconds_total"),
        ]

    def capacity(self) -> float:
        """Of one scorer."""
        rates = self.measure(lambda: self.chats.send_in_turn(3, seconds=12))
        capacity = rates.in_time / rates.scorers_cpu_seconds * SCORER_CORES
        print(f"capacity of a scorer with {SCORER_CORES} cores: {capacity:.1f} answers/s", flush=True)
        return capacity

    def offer(self, phase: str, capacity: float, times: float) -> Rates:
        self.chats.rate = times * capacity
        self.oldest_index_seconds = 0
        rates = self.measure(self.watch_scorers)

        late = rates.requests - rates.in_time - rates.busy
        print(
            f"{phase}, as shares of that capacity: offered {rates.requests / capacity:.0%}, "
            f"in time {rates.in_time / capacity:.0%}, refused {rates.refused / capacity:.0%}, "
            f"late {abs(late) / capacity:.0%}; {len(self.chats.failures)} failed requests, "
            f"index at most {self.oldest_index_seconds:.2f} s old",
            flush=True,
        )
        if self.chats.failures:
            raise Failure(f"requests have failed, the first with {self.chats.failures[0]}")
        return rates

    def watch_scorers(self) -> None:
        for _ in range(MEASURED_SECONDS // PROBE_SECONDS):
            time.sleep(PROBE_SECONDS)
            for scorer in self.scorers:
                get(f"{scorer}/readyz")
                metrics = get(f"{scorer}/metrics")
                self.oldest_index_seconds = max(self.oldest_index_seconds, total(metrics, "kvatlas_scorer_age_seconds"))
                if not total(metrics, "kvatlas_scorer_live"):
                    raise Failure("a scorer has fallen behind its store")

    def expect_overload_to_be_named(self, lost: str | None = None) -> None:
        """`lost` is the one process that findings may call gone."""
        for alert in ("KVAtlasScorerOverloaded", "KVAtlasScoreThrottled"):
            self.fleet.expect(f'count(ALERTS{{alertname="{alert}",alertstate="firing"}})', 1)

        for address in self.processes.keys() - {lost}:
            command = [str(self.fleet.kvatlas), "doctor", "--json", f"--http=http://{address}"]
            findings = json.loads(subprocess.run(command, capture_output=True, check=False).stdout)

            kinds = {finding["kind"] for finding in findings}
            calls_gone = kinds & {"scorer_unreachable", "process_vanished", "no_scorer"}
            if not kinds >= {"scorer_overload", "score_throttling"} or (calls_gone and not lost):
                raise Failure(f"doctor at {address} misses or misnames the overload: {findings}")
        print(f"both alerts fire, and doctor at every process finds: {', '.join(sorted(kinds))}", flush=True)

    def expect_recovery(self, capacity: float) -> None:
        self.chats.rate = capacity / 3
        time.sleep(RECOVERY_SECONDS)

        rates = self.offer(f"from {RECOVERY_SECONDS} s after the overload", capacity, 1 / 3)
        if rates.refused or rates.busy:
            raise Failure("queries are still refused or held back")


def tenfold_load(fleet: Fleet) -> None:
    cluster = Cluster(fleet, scorers=1)
    capacity = cluster.capacity()

    rates = cluster.offer("tenfold load", capacity, 10)
    if rates.requests < 9.5 * capacity:
        raise Failure("this machine is too busy to offer the load")
    cluster.expect_overload_to_be_named()
    cluster.expect_recovery(capacity)

    if rates.in_time < 0.7 * capacity:
        raise Failure("less than 70 % of the capacity gives answers in time")


def killed_scorer(fleet: Fleet) -> None:
    cluster = Cluster(fleet, scorers=2)

    # The capacity is that of a scorer alone, because two also apply each other's routes.
    lost = cluster.scorers.pop()
    cluster.processes[lost].send_signal(signal.SIGSTOP)
    cluster.chats.send_in_turn(2, seconds=2)
    capacity = cluster.capacity()

    cluster.processes[lost].send_signal(signal.SIGCONT)
    time.sleep(REJOIN_SECONDS)
    cluster.scorers.append(lost)
    cluster.offer("two scorers", capacity, 2 * 0.7)

    cluster.scorers.remove(lost)
    cluster.processes[lost].kill()
    rates = cluster.offer("one is killed", capacity, 2 * 0.7)
    cluster.expect_overload_to_be_named(lost)
    cluster.expect_recovery(capacity)

    if rates.in_time < 0.85 * capacity:
        raise Failure("less than 85 % of the capacity gives answers in time")


def get(url: str) -> str:
    try:
        with WITHOUT_PROXY.open(f"http://{url}", timeout=PROBE_SECONDS) as answer:
            return str(answer.read().decode())
    except OSError as error:
        raise Failure(f"{url}: {error}") from error


def total(metrics: str, series: str) -> float:
    """The sum of the series that match this regular expression."""
    return sum(map(float, re.findall(rf"^{series} (\S+)$", metrics, re.MULTILINE)))


MEASUREMENTS: dict[str, Callable[[Fleet], None]] = {"tenfold-load": tenfold_load, "killed-scorer": killed_scorer}
