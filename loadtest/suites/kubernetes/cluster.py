"""A namespace of its own in the cluster that kubectl reaches."""

import json
import re
import secrets
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

PATIENCE = 300


class Failure(Exception):
    """KVAtlas or its chart is not as it should be."""


class Skipped(Exception):
    """The cluster or the command line lacks what a scenario needs."""


def require(holds: object, otherwise: str) -> None:
    if not holds:
        raise Failure(otherwise)


def step(text: str) -> None:
    print(f"  {text}", flush=True)


def run(*command: str, text: str | None = None) -> str:
    done = subprocess.run(command, input=text, capture_output=True, text=True)
    require(done.returncode == 0, f"{' '.join(command)[:200]}: {done.stdout[-2000:]}{done.stderr[-2000:]}")
    return done.stdout


def wait_for[T](what: str, attempt: Callable[[], T]) -> T:
    """Repeats `attempt` until it returns something true. Its failures count as "not yet"."""
    until = time.monotonic() + PATIENCE
    last: object = None
    while time.monotonic() < until:
        try:
            if found := attempt():
                return found
        except (Failure, OSError) as failure:
            last = failure
        time.sleep(2)
    raise Failure(f"waited {PATIENCE} s for {what}; last error: {last}")


def has_crd(name: str) -> bool:
    return bool(run("kubectl", "get", "crd", name, "--ignore-not-found", "--output=name"))


class Namespace:
    def __init__(self) -> None:
        self.name = f"kvatlas-test-{secrets.token_hex(3)}"
        run("kubectl", "create", "namespace", self.name)
        run("kubectl", "label", "namespace", self.name, "pod-security.kubernetes.io/enforce=restricted")

    def delete(self) -> None:
        # The release may have objects outside the namespace.
        for release in self.helm("list", "--short").split():
            self.helm("uninstall", release)
        run("kubectl", "delete", "namespace", self.name, "--wait=false")

    def kubectl(self, *args: str, text: str | None = None) -> str:
        return run("kubectl", "--namespace", self.name, *args, text=text)

    def helm(self, *args: str, text: str | None = None) -> str:
        return run("helm", "--namespace", self.name, *args, text=text)

    def get(self, *args: str) -> Any:
        return json.loads(self.kubectl("get", *args, "--output=json"))

    def apply(self, *objects: object) -> None:
        text = json.dumps({"apiVersion": "v1", "kind": "List", "items": objects})
        self.kubectl("apply", "--server-side", "--filename=-", text=text)

    def pods(self, selector: str) -> dict[str, str]:
        """The address of each pod that has one and is not being deleted, by name."""
        pods = self.get("pods", "--selector", selector)["items"]
        staying = [pod for pod in pods if "deletionTimestamp" not in pod["metadata"] and "podIP" in pod["status"]]
        return {pod["metadata"]["name"]: pod["status"]["podIP"] for pod in staying}

    def settle(self) -> None:
        """Waits until every workload is rolled out, and the pods that it replaces have ended."""
        for workload in self.kubectl("get", "deployments,statefulsets", "--output=name").split():
            self.kubectl("rollout", "status", workload, f"--timeout={PATIENCE}s")
        wait_for("old pods to end", lambda: "deletionTimestamp" not in json.dumps(self.get("pods")))

    @contextmanager
    def serving(self, *args: str) -> Iterator[str]:
        """Runs a kubectl command that listens, and yields its first line."""
        command = ["kubectl", "--namespace", self.name, *args]
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True) as process:
            try:
                yield process.stdout.readline() if process.stdout else ""
            finally:
                process.terminate()

    @contextmanager
    def forwarded(self, target: str, port: int) -> Iterator[int]:
        with self.serving("port-forward", "--address=127.0.0.1", target, f":{port}") as line:
            local = re.search(r":(\d+) ->", line)
            if not local:
                raise Failure(f"no port is forwarded to {target}")
            yield int(local[1])
