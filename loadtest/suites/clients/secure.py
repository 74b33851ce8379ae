"""Two scorers that require TLS and a token, and the guide's programs that call them."""

import json
import re
import secrets
import ssl
import subprocess
import time
from contextlib import ExitStack, closing
from http.client import HTTPSConnection
from pathlib import Path

from loadtest.suites.clients.name_server import NameServer
from loadtest.suites.clients.replicated import (
    ENGINE,
    GRPC_PORT,
    HTTP_PORT,
    INFERENCE_PORT,
    MODEL,
    PROMPT,
    SCORERS,
    Deployment,
    Process,
    ask,
    wait_until,
)

NAME = "qwen-scorer.default.svc"
CHAT = {"model": MODEL, "messages": [{"role": "user", "content": PROMPT}], "max_tokens": 1}
ACCESS_FLAGS = ["--set=access.certificate=ca.crt", "--set=access.key=tls.key", "--set=access.clients=clients"]
# The scorers have no credentials for each other.
ACCESS_FLAGS += ["--set=epp.scorers=[]"]
# The Python program's three kinds of lines, and the Go program's, which begin with the date.
RESULT_LINE = re.compile(rf"^(?:{ENGINE}|failed|not cached|\d+/).*\n", re.MULTILINE)
WITHOUT_PROXY = dict.fromkeys(["grpc_proxy", "http_proxy", "https_proxy", "HTTPS_PROXY"], "")


class SecureDeployment(Deployment):
    def start(self, simulator: Path) -> None:
        """Returns when both scorers know that the engine has cached CHAT."""
        self.write_credentials()
        self.names = NameServer()
        self.names.addresses[NAME] = SCORERS

        self.start_store_and_ingestors(simulator)
        for host in SCORERS:
            self.start_scorer(host, *ACCESS_FLAGS)

        for _ in range(2):
            answer = json.loads(ask(f"{ENGINE}:{INFERENCE_PORT}/v1/chat/completions", CHAT))
        self.cached_tokens = int(answer["usage"]["prompt_tokens_details"]["cached_tokens"])
        wait_until("the engine's events", lambda: all(map(self.lists_engine, SCORERS)))

    def write_credentials(self) -> None:
        names = ",".join([f"DNS:{NAME}", *(f"IP:{host}" for host in SCORERS)])
        command = "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=kvatlas -keyout tls.key -out ca.crt -addext"
        subprocess.run([*command.split(), f"subjectAltName={names}"], cwd=self.folder, check=True, capture_output=True)

        self.token = secrets.token_hex(20)
        (self.folder / "token").write_text(self.token)
        (self.folder / "clients").write_text(f"ask token scheduler {self.token}\n")

    def lists_engine(self, host: str) -> bool:
        # An ingestor that has subscribed late asks for a replay at the engine's next event.
        request = {"model": MODEL, "prompt": f"{time.monotonic()} {PROMPT}", "max_tokens": 1}
        ask(f"{ENGINE}:{INFERENCE_PORT}/v1/completions", request)
        return ENGINE in self.ask_scorer(host, "/v1/score", json.dumps({"chat": CHAT}))

    def ask_scorer(self, host: str, path: str, body: str | None = None) -> str:
        """Returns an empty text if the scorer refuses."""
        context = ssl.create_default_context(cafile=self.folder / "ca.crt")
        with closing(HTTPSConnection(host, HTTP_PORT, timeout=30, context=context)) as connection:
            connection.request("POST" if body else "GET", path, body, {"authorization": f"Bearer {self.token}"})
            response = connection.getresponse()
            return response.read().decode() if response.status == 200 else ""

    def start_program(self, name: str, command: list[str], cleanup: ExitStack) -> list[Process]:
        """Starts the program once for each form of a target."""
        targets = {
            "dns": self.names.target(NAME, GRPC_PORT),
            "addresses": "ipv4:" + ",".join(f"{host}:{GRPC_PORT}" for host in SCORERS),
        }
        return [
            Process([*command, target, json.dumps(CHAT)], self.folder / f"{name}-{form}.log", cleanup, **WITHOUT_PROXY)
            for form, target in targets.items()
        ]

    def calls(self, program: Process) -> list[bool]:
        """Whether each call so far has given the engine's own count of cached tokens."""
        results = RESULT_LINE.findall(program.log.read_text())
        return [f" rank 0: {self.cached_tokens} " in line for line in results]
