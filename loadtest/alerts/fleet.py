"""Gateways with their engines and clients, and the Prometheus that scrapes them. All listen on loopback."""

import json
import os
import socket
import subprocess
import threading
import time
import urllib.parse
import urllib.request
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from http.client import HTTPException
from pathlib import Path
from typing import Any

from chart import JOB, panel_queries, rule_file
from engine import MODEL, Engine

PATIENCE_SECONDS = 90
WITHOUT_PROXY = urllib.request.build_opener(urllib.request.ProxyHandler({}))

# Nearly every fault is also a finding, so this alert tells no scenario from another.
IGNORED_ALERT = "KVAtlasFinding"


class Failure(Exception):
    """A scenario has not seen what it expects."""


@dataclass
class Gateway:
    process: "subprocess.Popen[bytes]"
    clients_address: str
    operators_address: str
    # Each gateway has engines of its own, which stand for its links to a common pool. So a scenario
    # can fail the pool at one gateway or at both.
    engines: list[Engine]


class Fleet:
    def __init__(self, kvatlas: Path, folder: Path, cleanup: ExitStack) -> None:
        self.kvatlas = kvatlas
        self.folder = folder
        self.cleanup = cleanup
        self.prometheus_address = free_address()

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
        configuration = {
            "global": {"scrape_interval": "1s", "evaluation_interval": "500ms"},
            "rule_files": ["rules.yaml"],
            "scrape_configs": [{"job_name": JOB, "static_configs": [{"targets": targets}]}],
        }
        (self.folder / "prometheus.yaml").write_text(json.dumps(configuration))
        (self.folder / "rules.yaml").write_text(rule_file(is_fast=True))

        files = ["--config.file=prometheus.yaml", "--storage.tsdb.path=prometheus"]
        self.start_process("prometheus", ["prometheus", *files, f"--web.listen-address={self.prometheus_address}"])

    def start_process(self, name: str, command: list[str]) -> "subprocess.Popen[bytes]":
        environment = {**os.environ, "TMPDIR": str(self.folder)}
        with (self.folder / f"{name}.log").open("wb") as log:
            process = subprocess.Popen(command, cwd=self.folder, env=environment, stdout=log, stderr=log)

        self.cleanup.callback(process.wait)
        self.cleanup.callback(process.kill)
        return process

    def start_traffic(self, gateway: Gateway) -> None:
        """Sends five requests a second, whether or not earlier ones have ended."""
        stopped = threading.Event()
        self.cleanup.callback(stopped.set)

        def keep_sending() -> None:
            while not stopped.wait(0.2):
                threading.Thread(target=send_chat, args=[gateway], daemon=True).start()

        threading.Thread(target=keep_sending, daemon=True).start()

    def query(self, expression: str) -> list[Any]:
        parameters = urllib.parse.urlencode({"query": expression})
        with WITHOUT_PROXY.open(f"http://{self.prometheus_address}/api/v1/query?{parameters}", timeout=10) as answer:
            return list(json.load(answer)["data"]["result"])

    def expect(self, expression: str, value: float) -> None:
        """Waits until the expression has one series, with this value."""
        seen: object = None
        deadline = time.monotonic() + PATIENCE_SECONDS
        while time.monotonic() < deadline:
            try:
                seen = [float(series["value"][1]) for series in self.query(expression)]
            except OSError as error:
                seen = error
            if seen == [value]:
                return
            time.sleep(0.5)
        raise Failure(f"{expression} is {seen}, and not {value}")

    def expect_alerts(self, *names: str) -> None:
        """Waits until each of these alerts fires once, and no other is firing or pending."""
        for name in names:
            self.expect(f'count(ALERTS{{alertname="{name}",alertstate="firing"}})', 1)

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


def free_address() -> str:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return f"127.0.0.1:{listener.getsockname()[1]}"
