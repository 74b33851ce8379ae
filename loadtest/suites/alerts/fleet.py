"""Gateways with their engines and clients, under rules in which a minute lasts a second."""

import json
import subprocess
import threading
import urllib.parse
import urllib.request
from contextlib import suppress
from dataclasses import dataclass
from http.client import HTTPException

from loadtest.suites.alerts.chart import JOB, panel_queries, rule_file
from loadtest.suites.alerts.deployment import WITHOUT_PROXY, Deployment, free_address
from loadtest.suites.alerts.engine import MODEL, Engine

# Nearly every fault is also a finding, so this alert tells no scenario from another.
IGNORED_ALERT = "KVAtlasFinding"


@dataclass
class Gateway:
    process: subprocess.Popen[bytes]
    clients_address: str
    operators_address: str
    # Each gateway has engines of its own, which stand for its links to a common pool. So a scenario
    # can fail the pool at one gateway or at both.
    engines: list[Engine]


class Fleet(Deployment):
    def start(self, *flags: str) -> tuple[Gateway, Gateway]:
        """Starts two gateways with traffic, and returns once Prometheus has seen both serve without an alert."""
        gateways = self.start_gateway("first", *flags), self.start_gateway("second", *flags)
        self.start_prometheus([gateway.operators_address for gateway in gateways])
        for gateway in gateways:
            self.start_traffic(gateway)

        self.expect('count(kvatlas_epp_responses_total{status="2xx"} > 10)', 2)
        self.expect_alerts()
        return gateways

    def start_gateway(self, name: str, *flags: str) -> Gateway:
        engines = [Engine(), Engine()]
        for engine in engines:
            self.cleanup.callback(engine.stop)

        clients_address = free_address()
        operators_address = free_address()
        command = [str(self.kvatlas), "gateway", "--listen", clients_address, "--http", operators_address]
        command += ["--grpc", "127.0.0.1:0", "--bind", "tcp://127.0.0.1:0", *flags]
        for engine in engines:
            command += ["--endpoint", engine.address]
        return Gateway(self.start_process(name, command), clients_address, operators_address, engines)

    def start_prometheus(self, targets: list[str]) -> None:
        job: dict[str, object] = {"job_name": JOB, "static_configs": [{"targets": targets}]}
        self.run_prometheus(job, rule_file(is_fast=True), scrape_interval="1s", evaluation_interval="500ms")

    def start_traffic(self, gateway: Gateway) -> None:
        """Sends five requests a second, whether or not earlier ones have ended."""
        stopped = threading.Event()
        self.cleanup.callback(stopped.set)

        def keep_sending() -> None:
            while not stopped.wait(0.2):
                threading.Thread(target=send_chat, args=[gateway], daemon=True).start()

        threading.Thread(target=keep_sending, daemon=True).start()

    def expect_alerts(self, *names: str) -> None:
        """Waits until each of these alerts fires, once for each severity, and no other is firing or pending."""
        for name in names:
            self.expect(f'max(count by (severity) (ALERTS{{alertname="{name}",alertstate="firing"}}))', 1)

        expected = "|".join([*names, IGNORED_ALERT])
        self.expect(f'ALERTS{{alertname!~"{expected}"}} or on () vector(0)', 0)

    def expect_panel(self, title: str, value: float) -> None:
        """Waits until the panel's highest line has this value."""
        self.expect(f"max({panel_queries()[title]})", value)


def send_chat(gateway: Gateway) -> None:
    body = {"model": MODEL, "stream": True, "messages": [{"role": "user", "content": "Hi"}]}
    url = f"http://{gateway.clients_address}/v1/chat/completions"
    request = urllib.request.Request(url, json.dumps(body).encode(), {"content-type": "application/json"})

    # Scenarios read the outcome from Prometheus.
    with suppress(OSError, HTTPException), WITHOUT_PROXY.open(request, timeout=30) as answer:
        answer.read()
