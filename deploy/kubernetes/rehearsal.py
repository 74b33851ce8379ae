"""Runs the chart's objects as containers, and replaces each of them under load.

    helm template … | rehearsal.py IMAGE ENGINE_SIM TOKENIZERS

Pods get their arguments, variables, files, users and probes as Kubernetes would give them, and
Services lead to the pods that are ready. Engines are simulated. Conversations go through the
gateways while every pod is replaced as in a rolling update. Fails if a request fails, or if a
conversation leaves its engine. Needs podman, and an image that has glibc for ENGINE_SIM.
"""

import collections
import http.client
import itertools
import json
import os
import pathlib
import random
import re
import select
import shutil
import socket
import ssl
import subprocess
import sys
import tempfile
import threading
import time

import yaml

NETWORK, PREFIX, HOST = "kvatlas-rehearsal", "10.97.0", "10.97.0.1"
ENGINES, CONVERSATIONS, NAMESPACE = 4, 8, "default"
PODMAN = ["podman", *(["--runtime", os.environ["RUNTIME"]] if "RUNTIME" in os.environ else [])]
LIMITS = ["--ulimit", "nofile=20000:20000", "--ulimit", "nproc=1000:1000"]
ANY_CERTIFICATE = ssl._create_unverified_context()  # as the kubelet has it


def podman(*args):
    return subprocess.run([*PODMAN, *args], check=True, capture_output=True, text=True).stdout


class Cluster:
    def __init__(self, objects, image):
        self.objects, self.image = objects, image
        self.folder = pathlib.Path(tempfile.mkdtemp())
        self.hosts = self.folder / "hosts"
        self.hosts.write_text("")
        self.addresses = (f"{PREFIX}.{number}" for number in itertools.count(10))
        self.pods, self.engines, self.lock = [], [], threading.Lock()
        for thing in self.kind("ConfigMap") + self.kind("Secret"):
            folder = self.folder / thing["kind"] / thing["metadata"]["name"]
            folder.mkdir(parents=True)
            for name, text in (thing.get("data") or thing["stringData"]).items():
                (folder / name).write_text(text)
        for path in [self.folder, *self.folder.rglob("*")]:
            path.chmod(0o755)

    def kind(self, *kinds):
        return [thing for thing in self.objects if thing["kind"] in kinds]

    def resolve(self):
        """Writes the names of Services, as the cluster's DNS would answer."""
        lines = ["127.0.0.1 localhost"]
        for service in self.kind("Service"):
            spec, name = service["spec"], service["metadata"]["name"]
            names = f"{name} {name}.{NAMESPACE}.svc {name}.{NAMESPACE}.svc.cluster.local"
            if name.endswith("-engines"):
                lines += [f"{address} {names}" for address in self.engines]
            for pod in self.selected(spec["selector"], spec.get("publishNotReadyAddresses")):
                lines.append(f"{pod.address} {names} {pod.name}.{name}")
        with self.lock, self.hosts.open("r+") as file:  # the same file, as it is mounted
            file.write("\n".join(lines) + "\n")
            file.truncate()

    def selected(self, labels, also_unready=False):
        return [pod for pod in self.pods if labels.items() <= pod.labels.items() and (pod.ready or also_unready)]


class Pod:
    def __init__(self, cluster, workload, ordinal):
        template = workload["spec"]["template"]
        spec, container = template["spec"], template["spec"]["containers"][0]
        stateful = workload["kind"] == "StatefulSet"
        self.cluster, self.workload, self.ordinal, self.ready = cluster, workload, ordinal, False
        self.labels, self.address = template["metadata"]["labels"], next(cluster.addresses)
        self.name = f"{workload['metadata']['name']}-{ordinal}"
        self.grace, self.probe = spec["terminationGracePeriodSeconds"], container["readinessProbe"]["httpGet"]
        self.ports = {port["name"]: port["containerPort"] for port in container["ports"]}
        fields = {"metadata.namespace": NAMESPACE, "metadata.labels['apps.kubernetes.io/pod-index']": str(ordinal)}
        variables = {}
        for variable in container["env"]:
            source = variable.get("valueFrom", {})
            variables[variable["name"]] = variable.get("value") or fields[source["fieldRef"]["fieldPath"]]
        command = ["run", "--detach", "--name", self.name, "--network", NETWORK, "--ip", self.address, *LIMITS,
                   "--read-only", "--read-only-tmpfs=false", "--cap-drop", "all", "--security-opt", "no-new-privileges",
                   "--no-hosts", "--volume", f"{cluster.hosts}:/etc/hosts:ro"]
        command += [f"--env={name}={value}" for name, value in variables.items()]
        volumes = {volume["name"]: volume for volume in spec["volumes"]}
        for mount in container["volumeMounts"]:
            volume, path = volumes.get(mount["name"], {}), mount["mountPath"]
            if "configMap" in volume:
                source = cluster.folder / "ConfigMap" / volume["configMap"]["name"]
            elif "secret" in volume:
                source = cluster.folder / "Secret" / volume["secret"]["secretName"]
            elif "hostPath" in volume:
                source = volume["hostPath"]["path"]
            else:  # an empty folder, or a claim that outlives the pod
                source = f"{self.name}-{mount['name']}" if stateful and not volume else None
            options = ":ro" if mount.get("readOnly") else ""
            command += ["--volume", f"{source}:{path}{options}"] if source else ["--tmpfs", f"{path}:rw,mode=1777"]
        args = [re.sub(r"\$\((\w+)\)", lambda found: variables[found[1]], arg) for arg in container["args"]]
        podman(*command, cluster.image, *args)
        cluster.pods.append(self)
        cluster.resolve()

    def get(self, path, headers=()):
        """The body of an answer with status 200."""
        if self.probe["scheme"] == "HTTPS":
            client = http.client.HTTPSConnection(self.address, self.ports["http"], timeout=1, context=ANY_CERTIFICATE)
        else:
            client = http.client.HTTPConnection(self.address, self.ports["http"], timeout=1)
        try:
            client.request("GET", path, headers=dict(headers))
            answer = client.getresponse()
            return answer.read().decode() if answer.status == 200 else None
        except OSError:
            return None
        finally:
            client.close()

    def wait(self, limit=120):
        until = time.monotonic() + limit
        while self.get(self.probe["path"]) is None:
            if time.monotonic() > until:
                log = subprocess.run([*PODMAN, "logs", "--tail", "20", self.name], capture_output=True, text=True)
                raise SystemExit(f"{self.name} is not ready after {limit} s:\n{log.stdout}{log.stderr}")
            time.sleep(0.2)
        self.ready = True
        self.cluster.resolve()

    def end(self):
        """Kubernetes takes a pod out of its Services while it gets its signal."""
        self.ready = False
        self.cluster.resolve()
        podman("stop", "--time", str(self.grace), self.name)
        code = podman("inspect", "--format", "{{.State.ExitCode}}", self.name).strip()
        podman("rm", self.name)
        self.cluster.pods.remove(self)
        if code != "0":
            print(f"  {self.name} ended with {code}")


def replace(cluster, workload):
    """A rolling update: a Deployment starts the new pod first, a StatefulSet ends the old one first."""
    for old in sorted(cluster.selected(workload["spec"]["selector"]["matchLabels"]), key=lambda pod: -pod.ordinal):
        if workload["kind"] == "StatefulSet":
            old.end()
            Pod(cluster, workload, old.ordinal).wait()
        else:
            Pod(cluster, workload, old.ordinal + 100).wait()
            old.end()


def forward_events(cluster, labels):
    """The ClusterIP that engines publish to: each new connection leads to one ready ingestor."""
    listener = socket.create_server((HOST, 5557))
    while True:
        engine, _ = listener.accept()
        try:
            pod = socket.create_connection((random.choice(cluster.selected(labels)).address, 5557))
        except (IndexError, OSError):  # none is ready
            engine.close()
            continue
        threading.Thread(target=pump, args=(engine, pod), daemon=True).start()


def pump(*ends):
    other = dict([ends, ends[::-1]])
    try:
        while True:
            for end in select.select(ends, [], [])[0]:
                data = end.recv(1 << 16)
                if not data:
                    return
                other[end].sendall(data)
    except OSError:
        pass
    finally:
        for end in ends:
            end.close()


class Load:
    """Conversations that grow by a turn at a time, each request on a new connection."""

    def __init__(self, cluster, labels):
        self.cluster, self.labels, self.over = cluster, labels, threading.Event()
        self.answered, self.failed, self.moved = 0, collections.Counter(), 0
        self.threads = [threading.Thread(target=self.talk, args=(number,)) for number in range(CONVERSATIONS)]
        for thread in self.threads:
            thread.start()

    def talk(self, number):
        words = random.Random(number)
        while not self.over.is_set():
            messages, engine = [], None
            for _ in range(12):
                messages.append({"role": "user", "content": " ".join(str(words.random()) for _ in range(60))})
                answer = self.ask(messages)
                if self.over.is_set() or answer is None:
                    break
                content, served = answer
                self.moved += engine not in (None, served)
                engine = served
                messages.append({"role": "assistant", "content": content})
                time.sleep(0.2)

    def ask(self, messages):
        pod = random.choice(self.cluster.selected(self.labels))
        client = http.client.HTTPConnection(pod.address, pod.ports["api"], timeout=60)
        try:
            body = json.dumps({"model": "Qwen3-32B", "messages": messages, "max_tokens": 20})
            client.request("POST", "/v1/chat/completions", body, {"content-type": "application/json"})
            answer = client.getresponse()
            text = answer.read()
            if answer.status != 200:
                self.failed[f"{answer.status} {text[:200]}"] += 1
                return None
            self.answered += 1
            return json.loads(text)["choices"][0]["message"]["content"], answer.headers["x-engine"]
        except (OSError, http.client.HTTPException) as error:
            self.failed[f"{type(error).__name__} at {pod.name}"] += 1
            return None
        finally:
            client.close()

    def end(self):
        self.over.set()
        for thread in self.threads:
            thread.join()


def start_engines(cluster, simulator, tokenizers):
    for number in range(ENGINES):
        address = next(cluster.addresses)
        podman("run", "--detach", "--name", f"engine-{number}", "--network", NETWORK, "--ip", address, *LIMITS,
               "--volume", f"{simulator}:/engine:ro", "--volume", f"{tokenizers}:/models:ro",
               "--entrypoint", "/engine", cluster.image,
               f"--listen={address}:8000", "--tokenizer=/models/tokenizer.json", "--block-size=16", "--speed=20",
               f"--events=connect=tcp://{HOST}:5557", f"--replay={address}:5558")
        cluster.engines.append(address)


def check_doctor(cluster):
    """In a pod of each role `kvatlas doctor` reaches the other roles without flags."""
    for pod in {pod.workload["metadata"]["name"]: pod for pod in cluster.pods}.values():
        doctor = subprocess.run([*PODMAN, "exec", pod.name, "kvatlas", "doctor"], capture_output=True, text=True)
        print(f"doctor in {pod.name}: {doctor.stdout}{doctor.stderr}", end="", flush=True)
        if " endpoints, " not in doctor.stdout or re.search("(process|ingestor) at http", doctor.stdout):
            raise SystemExit("expected the reports of a scorer and an ingestor")


def main():
    image, simulator, tokenizers = sys.argv[1], *(pathlib.Path(path).resolve() for path in sys.argv[2:])
    cluster = Cluster([thing for thing in yaml.safe_load_all(sys.stdin) if thing], image)
    podman("network", "create", "--subnet", f"{PREFIX}.0/24", "--gateway", HOST, NETWORK)
    try:
        # The bridge is there once a container is.
        start_engines(cluster, simulator, tokenizers)
        workloads = {thing["metadata"]["labels"]["app.kubernetes.io/component"]: thing
                     for thing in cluster.kind("Deployment", "StatefulSet")}
        began = time.monotonic()
        for role in ["store", "ingestor", "scorer", "router"]:
            spec = workloads[role]["spec"]
            first = spec.get("ordinals", {}).get("start", 0)
            if role == "ingestor":
                labels = spec["selector"]["matchLabels"]
                threading.Thread(target=forward_events, args=(cluster, labels), daemon=True).start()
            for ordinal in range(first, first + spec["replicas"]):
                Pod(cluster, workloads[role], ordinal)
        for pod in list(cluster.pods):
            pod.wait()
        print(f"{len(cluster.pods)} pods are ready after {time.monotonic() - began:.0f} s")
        load = Load(cluster, workloads["router"]["spec"]["selector"]["matchLabels"])
        try:
            time.sleep(10)
            check_doctor(cluster)
            for role, workload in workloads.items():
                began = time.monotonic()
                replace(cluster, workload)
                print(f"{role}: replaced in {time.monotonic() - began:.0f} s; requests answered {load.answered}, "
                      f"failed {load.failed.total()}, turns at another engine {load.moved}", flush=True)
        finally:
            load.end()
        token = cluster.kind("Secret")[0]["stringData"]["metrics-token"]
        metrics = cluster.selected(load.labels)[0].get("/metrics", {"authorization": f"Bearer {token}"})
        modes = dict(re.findall(r'kvatlas_epp_decisions_total{mode="(\w+)"} (\d+)', metrics))
        print(f"decisions of one gateway: {modes}")
        for reason, times in load.failed.items():
            print(f"  {times} × {reason}")
        return 1 if load.failed or load.moved or not int(modes["tracking"]) else 0
    finally:
        names = [pod.name for pod in cluster.pods] + [f"engine-{number}" for number in range(ENGINES)]
        subprocess.run([*PODMAN, "rm", "--force", "--time", "1", "--volumes", *names], capture_output=True)
        claims = [f"{name}-data" for name in names if "-store-" in name]
        subprocess.run([*PODMAN, "volume", "rm", *claims], capture_output=True)
        subprocess.run([*PODMAN, "network", "rm", "--force", NETWORK], capture_output=True)
        shutil.rmtree(cluster.folder)


sys.exit(main())
