"""The chart's replicated index service as processes, with its settings, and its rules at their real durations.

Each pod has a loopback address of its own. A file stands for Kubernetes' list of ready engines.
"""

import itertools
import json
import random
import secrets
import ssl
import subprocess
import threading
import time
import urllib.request
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from http.client import HTTPException
from pathlib import Path
from urllib.error import HTTPError

from loadtest.suites.alerts import chart
from loadtest.suites.alerts.deployment import Deployment, Failure
from loadtest.suites.alerts.events_service import EventsService

MODEL = "q"
TOKENIZER = chart.ROOT / "testdata/vllm/model"
REPLICAS = {"store": 3, "ingestor": 2, "scorer": 2}
START_SECONDS = 120

# The Prometheus Operator's default.
EVALUATION_SECONDS = 30

# These are below the ports of outgoing connections, so none is taken while its process restarts.
HTTP_PORT, GRPC_PORT, EVENTS_PORT, REPLAY_PORT = random.sample(range(20_000, 30_000), 4)


@dataclass
class Pod:
    role: str
    host: str
    name: str = ""
    process: subprocess.Popen[bytes] | None = None
    # Whether its Service sends it calls and connections.
    is_ready: bool = False


@dataclass
class EnginePod:
    address: str
    listens: bool
    process: subprocess.Popen[bytes]


@dataclass
class Caller:
    token: str
    model: str = MODEL
    # The status 0 counts the calls without an answer.
    statuses: Counter[int] = field(default_factory=Counter)


class IndexService(Deployment):
    def __init__(self, kvatlas: Path, simulator: Path, chart_folder: Path, folder: Path, cleanup: ExitStack) -> None:
        super().__init__(kvatlas, folder, cleanup)
        self.simulator = simulator
        self.release = chart.Release(chart.INDEX_SERVICE, chart_folder)
        self.pods = [
            Pod(role, f"127.0.{subnet}.{number}")
            for subnet, (role, replicas) in enumerate(REPLICAS.items(), 2)
            for number in range(1, replicas + 1)
        ]
        self.engines: list[EnginePod] = []
        self.pool_flags = ["--manifests=engines.yaml"]
        self.serial_numbers = itertools.count(1)
        self.tokens = {client: secrets.token_hex(20) for client in ("prometheus", "scheduler")}
        self.scheduler = Caller(self.tokens["scheduler"])

        self.write_certificates()
        tls = urllib.request.HTTPSHandler(context=ssl.create_default_context(cafile=folder / "ca.crt"))
        self.opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), tls)

        self.events = EventsService(lambda: [(pod.host, EVENTS_PORT) for pod in self.ready_pods("ingestor")])
        cleanup.callback(self.events.stop)

    def install(self, engines_listen: list[bool]) -> None:
        """Prometheus starts first, so that it sees the installation. Returns once it has seen a healthy service."""
        (self.folder / "config.yaml").write_text(self.release.configuration())
        self.admit("prometheus", "scheduler")
        self.write_pool()
        self.start_prometheus()

        for pod in self.pods:
            self.start_pod(pod)
        for pod in self.pods:
            self.wait_until_ready(pod)

        for listens in engines_listen:
            self.add_engine(listens=listens)
        self.repeat(2, self.prompt_engines)
        self.start_caller(self.scheduler)

        self.expect("min(kvatlas_scorer_publishers)", len(self.engines))
        self.expect('count(increase(kvatlas_scorer_requests_total{result="ok"}[1m]) > 0)', REPLICAS["scorer"])

    def write_certificates(self) -> None:
        request = "openssl req -x509 -newkey rsa:2048 -nodes -days 365"
        names = ",".join(["DNS:q.kvatlas", *(f"IP:{pod.host}" for pod in self.pods)])
        for command in [
            f"{request} -subj /CN=kvatlas-ca -addext keyUsage=critical,keyCertSign -keyout ca.key -out ca.crt",
            f"{request} -subj /CN=kvatlas -CA ca.crt -CAkey ca.key -addext basicConstraints=CA:FALSE"
            f" -addext extendedKeyUsage=serverAuth,clientAuth -addext subjectAltName={names}"
            " -keyout tls.key -out tls.crt",
        ]:
            subprocess.run(command.split(), cwd=self.folder, check=True, capture_output=True)

    def admit(self, *clients: str) -> None:
        """Revokes the tokens of all other clients."""
        lines = [f"ask token {client} {self.tokens[client]}\n" for client in clients]
        self.replace_file("clients", "".join(["administer certificate q.kvatlas\n", *lines]))

    def start_prometheus(self) -> None:
        self.write_targets()
        job: dict[str, object] = {
            "job_name": "pods",
            "file_sd_configs": [{"files": ["targets.json"]}],
            "scheme": "https",
            "tls_config": {"ca_file": "ca.crt"},
            "authorization": {"credentials": self.tokens["prometheus"]},
        }
        self.run_prometheus(job, self.release.rules(), self.release.scrape_interval(), f"{EVALUATION_SECONDS}s")

    def write_targets(self) -> None:
        """As with a ServiceMonitor, a pod is a target whether or not it is ready."""
        targets = [
            {
                "targets": [f"{pod.host}:{HTTP_PORT}"],
                "labels": {"namespace": chart.NAMESPACE, "service": f"{chart.RELEASE}-{pod.role}", "pod": pod.name},
            }
            for pod in self.pods
            if pod.process
        ]
        self.replace_file("targets.json", json.dumps(targets))

    def pods_of(self, role: str) -> list[Pod]:
        return [pod for pod in self.pods if pod.role == role]

    def ready_pods(self, role: str) -> list[Pod]:
        return [pod for pod in self.pods_of(role) if pod.is_ready]

    def start_pod(self, pod: Pod) -> None:
        """A pod that is started again keeps its address, and gets a new name."""
        command = [str(self.kvatlas), pod.role, "--config=config.yaml", f"--http={pod.host}:{HTTP_PORT}"]
        command += [f"--set={key}={json.dumps(value)}" for key, value in self.local_settings().items()]
        if pod.role == "store":
            number = self.pods_of("store").index(pod) + 1
            command += [f"--node-id={number}", f"--listen={pod.host}:{GRPC_PORT}", f"--data=store-{number}"]
        elif pod.role == "ingestor":
            command += [*self.pool_flags, f"--bind=tcp://{pod.host}:{EVENTS_PORT}"]
        else:
            command += [f"--grpc={pod.host}:{GRPC_PORT}"]

        pod.name = f"{pod.role}-{next(self.serial_numbers)}"
        pod.process = self.start_process(pod.name, command)
        self.write_targets()

    def local_settings(self) -> dict[str, object]:
        """The addresses and files that replace those of a cluster."""
        stores = [f"{pod.host}:{GRPC_PORT}" for pod in self.pods_of("store")]
        tls = {"certificate": "tls.crt", "key": "tls.key", "ca": "ca.crt"}
        return {
            "access": {**tls, "clients": "clients"},
            "store.tls": tls,
            "store.addresses": stores,
            "store.peers": dict(enumerate(stores, 1)),
            "epp.scorers": [f"https://{pod.host}:{GRPC_PORT}" for pod in self.pods_of("scorer")],
            "ingest.replay_port": REPLAY_PORT,
            "models": [{"name": MODEL, "source": str(TOKENIZER)}],
        }

    def wait_until_ready(self, pod: Pod) -> None:
        self.wait_for_answer(f"https://{pod.host}:{HTTP_PORT}/readyz")
        pod.is_ready = True

    def stop_pod(self, pod: Pod) -> None:
        pod.is_ready = False
        if pod.process:
            pod.process.terminate()
            pod.process.wait()
        pod.process = None
        self.write_targets()

    def add_engine(self, *, listens: bool) -> None:
        """An engine that does not listen connects to the ingestors, like vLLM before 0.31."""
        number = next(self.serial_numbers)
        host = f"127.1.{number // 200}.{number % 200 + 1}"
        address = f"{host}:{HTTP_PORT}"

        command = [str(self.simulator), f"--listen={address}", f"--model={MODEL}", "--speed=0", "--block-size=16"]
        command += [f"--tokenizer={TOKENIZER / 'tokenizer.json'}", f"--replay={host}:{REPLAY_PORT}"]
        if listens:
            command += ["--like=v0.32", f"--events=bind={host}:{EVENTS_PORT}"]
        else:
            command += ["--like=v0.10", f"--events=connect={self.events.url}"]
        process = self.start_process(f"engine-{number}", command)

        self.wait_for_answer(f"http://{address}/health")
        self.engines.append(EnginePod(address, listens, process))
        self.write_pool()

    def remove_engine(self, engine: EnginePod) -> None:
        """A terminating pod leaves the pool and gets its signal at the same time."""
        self.engines.remove(engine)
        self.write_pool()
        engine.process.terminate()
        engine.process.wait()

    def write_pool(self) -> None:
        """A plain list of addresses could not be empty."""
        pool = {"selector": {"matchLabels": {"app": "engine"}}, "targetPorts": [{"number": HTTP_PORT}]}
        listed = {"poolRef": {"name": "q"}, "endpoints": [{"address": engine.address} for engine in self.engines]}
        objects = [
            ("inference.networking.k8s.io/v1", "InferencePool", pool),
            ("kvatlas/v1", "KVAtlasEndpoints", listed),
        ]
        manifests = [
            json.dumps({"apiVersion": version, "kind": kind, "metadata": {"name": "q"}, "spec": spec})
            for version, kind, spec in objects
        ]
        self.replace_file("engines.yaml", "\n---\n".join(manifests))

    def prompt_engines(self) -> None:
        for engine in list(self.engines):
            request = {"model": MODEL, "prompt": secrets.token_hex(32), "max_tokens": 1}
            self.ask(f"http://{engine.address}/v1/completions", request)

    def start_caller(self, caller: Caller) -> None:
        """Calls Score at a ready scorer twice a second."""

        def call() -> None:
            scorers = self.ready_pods("scorer")
            if not scorers:
                caller.statuses[0] += 1
                return
            url = f"https://{random.choice(scorers).host}:{HTTP_PORT}/v1/score"
            query = {"model": caller.model, "text": secrets.token_hex(32)}
            caller.statuses[self.ask(url, query, caller.token)] += 1

        self.repeat(0.5, call)

    def doctor(self, pod: Pod) -> str:
        self.replace_file("doctor.token", self.tokens["prometheus"])
        access = {
            "KVATLAS_HTTP": f"https://{pod.host}:{HTTP_PORT}",
            "KVATLAS_CA": "ca.crt",
            "KVATLAS_TOKEN_FILE": "doctor.token",
        }
        ended = subprocess.run(
            [self.kvatlas, "doctor"], cwd=self.folder, env=access, capture_output=True, text=True, check=False
        )
        return ended.stdout + ended.stderr

    def ask(self, url: str, body: object = None, token: str | None = None) -> int:
        """Returns the status, or 0 if there is no answer."""
        headers = {"content-type": "application/json"}
        if token:
            headers["authorization"] = f"Bearer {token}"
        request = urllib.request.Request(url, None if body is None else json.dumps(body).encode(), headers)

        with suppress(OSError, HTTPException):
            try:
                with self.opener.open(request, timeout=10) as answer:
                    answer.read()
                    return int(answer.status)
            except HTTPError as error:
                return error.code
        return 0

    def wait_for_answer(self, url: str) -> None:
        deadline = time.monotonic() + START_SECONDS
        while self.ask(url) != 200:
            if time.monotonic() > deadline:
                raise Failure(f"{url} has not succeeded within {START_SECONDS} s")
            time.sleep(0.5)

    def repeat(self, pause_seconds: float, action: Callable[[], None]) -> None:
        stopped = threading.Event()
        self.cleanup.callback(stopped.set)

        def keep_acting() -> None:
            while not stopped.wait(pause_seconds):
                action()

        threading.Thread(target=keep_acting, daemon=True).start()

    def replace_file(self, name: str, text: str) -> None:
        draft = self.folder / f"{name}.draft"
        draft.write_text(text)
        draft.replace(self.folder / name)
