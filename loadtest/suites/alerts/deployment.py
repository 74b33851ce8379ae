"""Processes, and the Prometheus that scrapes them. All listen on loopback."""

import json
import os
import socket
import subprocess
import time
import urllib.parse
import urllib.request
from contextlib import ExitStack
from pathlib import Path
from typing import Any

PATIENCE_SECONDS = 90
WITHOUT_PROXY = urllib.request.build_opener(urllib.request.ProxyHandler({}))


class Failure(Exception):
    """A scenario has not seen what it expects."""


class Deployment:
    def __init__(self, kvatlas: Path, folder: Path, cleanup: ExitStack) -> None:
        self.kvatlas = kvatlas
        self.folder = folder
        self.cleanup = cleanup
        self.prometheus_address = free_address()

    def run_prometheus(
        self, job: dict[str, object], rules: str, scrape_interval: str, evaluation_interval: str
    ) -> None:
        configuration = {
            "global": {"scrape_interval": scrape_interval, "evaluation_interval": evaluation_interval},
            "rule_files": ["rules.yaml"],
            "scrape_configs": [job],
        }
        (self.folder / "prometheus.yaml").write_text(json.dumps(configuration))
        (self.folder / "rules.yaml").write_text(rules)

        files = ["--config.file=prometheus.yaml", "--storage.tsdb.path=prometheus"]
        self.start_process("prometheus", ["prometheus", *files, f"--web.listen-address={self.prometheus_address}"])

    def start_process(self, name: str, command: list[str]) -> subprocess.Popen[bytes]:
        environment = {**os.environ, "TMPDIR": str(self.folder), "HF_HUB_OFFLINE": "1"}
        with (self.folder / f"{name}.log").open("wb") as log:
            process = subprocess.Popen(command, cwd=self.folder, env=environment, stdout=log, stderr=log)

        self.cleanup.callback(process.wait)
        self.cleanup.callback(process.kill)
        return process

    def query(self, expression: str) -> list[Any]:
        parameters = urllib.parse.urlencode({"query": expression})
        with WITHOUT_PROXY.open(f"http://{self.prometheus_address}/api/v1/query?{parameters}", timeout=10) as answer:
            return list(json.load(answer)["data"]["result"])

    def firing_alerts(self) -> list[dict[str, str]]:
        """The labels and the summary of each."""
        with WITHOUT_PROXY.open(f"http://{self.prometheus_address}/api/v1/alerts", timeout=10) as answer:
            alerts = json.load(answer)["data"]["alerts"]
        return [alert["labels"] | alert["annotations"] for alert in alerts if alert["state"] == "firing"]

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


def free_address() -> str:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return f"127.0.0.1:{listener.getsockname()[1]}"
