"""KVAtlas and simulated engines in a namespace."""

import base64
import http.client
import json
import ssl
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from loadtest.suites.kubernetes.cluster import PATIENCE, Failure, Namespace, require, wait_for

REPOSITORY = Path(__file__).resolve().parents[3]
TOKENIZER = REPOSITORY / "testdata/vllm/model"
MODEL = "Qwen3-32B"
ENGINES = "app=vllm-qwen3-32b"
REQUESTS = {"cpu": "10m", "memory": "32Mi"}

# Engines that name their own sockets, and have neither a topic nor an address of ours.
LISTENING = ["--like=v0.32", "--no-topic", "--events=bind=$(POD_IP):5600", "--replay=$(POD_IP):5700"]


def publishing_to(host: str) -> list[str]:
    return [f"--events=connect=tcp://{host}:5557", "--replay=$(POD_IP):5700"]


@dataclass(frozen=True)
class Version:
    chart: Path
    image: str


@dataclass
class Release:
    """The Helm release `q`."""

    space: Namespace
    current: Version
    previous: Version | None
    engine_image: str

    def __post_init__(self) -> None:
        self.space.kubectl("create", "configmap", "tokenizer", f"--from-file={TOKENIZER}")

    def values(self, version: Version) -> str:
        repository, tag = version.image.rsplit(":", 1)
        small = {"resources": {"requests": REQUESTS}}
        values = {
            "image": {"repository": repository, "tag": tag},
            "frontEnd": "gateway",
            "modelServers": {"matchLabels": dict([ENGINES.split("=")])},
            "models": [{"name": MODEL, "source": "/model"}],
            "volumes": [{"name": "model", "configMap": {"name": "tokenizer"}}],
            "volumeMounts": [{"name": "model", "mountPath": "/model"}],
            # The load comes through the API server, which is no pod.
            "networkPolicy": {"clients": []},
            # Nodes for tests are busy, and a late scorer is not what is tested here.
            "config": {"epp": {"scorer_timeout": "3s"}},
        }
        return json.dumps(values | dict.fromkeys(["small", "router", "ingestor", "scorer", "store"], small))

    def helm(self, verb: str, settings: str, *flags: str, version: Version | None = None) -> str:
        version = version or self.current
        chart = (verb, "q", str(version.chart), "--values=-", "--set", settings)
        return self.space.helm(*chart, *flags, text=self.values(version))

    def deploy(self, settings: str, *flags: str, version: Version | None = None) -> None:
        """Installs or upgrades."""
        self.helm("upgrade", settings, "--install", *flags, version=version)
        self.space.settle()

    def refuses(self, settings: str, advice: str) -> None:
        try:
            self.helm("upgrade", settings)
        except Failure as refusal:
            require(advice in str(refusal), f"the refusal lacks {advice!r}: {refusal}")
        else:
            raise Failure(f"Helm has accepted {settings}")

    def roll_back(self) -> None:
        self.space.helm("rollback", "q")
        self.space.settle()

    def engine_pod(self, flags: list[str]) -> dict[str, Any]:
        fields = {"POD_IP": "status.podIP", "POD": "metadata.name"}
        container = {
            "name": "engine",
            "image": self.engine_image,
            "env": [{"name": name, "valueFrom": {"fieldRef": {"fieldPath": at}}} for name, at in fields.items()],
            "args": ["--listen=$(POD_IP):8000", "--name=$(POD)", "--tokenizer=/model/tokenizer.json", *flags],
            "readinessProbe": {"httpGet": {"path": "/health", "port": 8000}, "periodSeconds": 1, "timeoutSeconds": 5},
            "securityContext": {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}},
            "volumeMounts": [{"name": "model", "mountPath": "/model"}],
        }
        return {
            "securityContext": {"runAsNonRoot": True, "runAsUser": 65532, "seccompProfile": {"type": "RuntimeDefault"}},
            "volumes": [{"name": "model", "configMap": {"name": "tokenizer"}}],
            "containers": [container],
        }

    def start_engines(self, flags: list[str], count: int = 3, store: str | None = None) -> None:
        name = f"engine-{store}" if store else "engine"
        labels = dict([ENGINES.split("=")]) | ({"kvatlas-store": store} if store else {})
        template = {"metadata": {"labels": labels}, "spec": self.engine_pod(flags)}
        spec = {"replicas": count, "selector": {"matchLabels": labels}, "template": template}
        self.space.apply({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name}, "spec": spec})
        self.space.kubectl("rollout", "status", f"deployment/{name}", f"--timeout={PATIENCE}s")

    def pods(self, role: str) -> list[str]:
        return sorted(self.space.pods(f"app.kubernetes.io/component={role}"))

    def engines(self) -> set[str]:
        return {f"{ip}:8000" for ip in self.space.pods(ENGINES).values()}

    def kvatlas(self, *args: str, role: str = "router") -> Any:
        """What a command in a pod prints."""
        pods = self.pods(role)
        require(pods, f"no {role} runs")
        return json.loads(self.space.kubectl("exec", pods[0], "--", "kvatlas", *args, "--json"))

    def ask(self, pod: str, port: int, path: str, token: str | None = None) -> tuple[int, str]:
        """A GET to a pod, with the operators' token unless another is given."""
        secret = self.space.get("secret", "q-access")["data"]
        authority, own = (base64.b64decode(secret[key]).decode() for key in ("ca.crt", "token"))
        tls = ssl.create_default_context(cadata=authority)
        tls.verify_flags &= ~ssl.VERIFY_X509_STRICT
        with self.space.forwarded(f"pod/{pod}", port) as local:
            connection = http.client.HTTPSConnection("127.0.0.1", local, context=tls, timeout=30)
            connection.request("GET", path, headers={"authorization": f"Bearer {token or own}"})
            answer = connection.getresponse()
            return answer.status, answer.read().decode()

    def wait_until_exact(self) -> None:
        def are_exact() -> bool:
            trust = {row["address"]: row["trust"] for row in self.kvatlas("endpoints") if row["incarnation"]}
            lacking = {engine: trust.get(engine) for engine in self.engines() if trust.get(engine) != "exact"}
            require(not lacking, f"not exact: {lacking}")
            return True

        wait_for("an exact index", are_exact)

    def wait_for_voters(self, count: int) -> None:
        def all_vote() -> bool:
            members = self.kvatlas("store", "status", role="store")["nodes"]
            serving = [it for it in members if it["voter"] and it["node"] and it["node"]["ready"]]
            require(len(members) == len(serving) == count, f"{members}")
            return True

        wait_for(f"{count} voters", all_vote)
