"""Objects that need CRDs: the manifests of deploy/kubernetes/ack, and what the chart makes for each gateway."""

import json
from typing import Any

from loadtest.suites.kubernetes.cluster import Failure, Namespace, Skipped, has_crd, wait_for
from loadtest.suites.kubernetes.release import LISTENING, MODEL, REPOSITORY, REQUESTS, TOKENIZER, Release

POOLS = "inferencepools.inference.networking.k8s.io"
POLICIES = "inferencetrafficpolicies.inferenceextension.alibabacloud.com"
UNKNOWN_KIND = "no matches for kind"


def known_objects(space: Namespace, text: str) -> list[Any]:
    """The documents whose kinds the cluster has, after its own validation."""
    objects = []
    for document in text.split("\n---\n"):
        if "\nkind: " not in document:
            continue
        try:
            space.kubectl("create", "--dry-run=server", "--filename=-", text=document)
        except Failure as failure:
            if UNKNOWN_KIND in str(failure):
                continue
            raise
        objects.append(json.loads(space.kubectl("create", "--dry-run=client", "-ojson", "-f-", text=document)))
    return objects


def fit(deployment: Any, image: str) -> None:
    """Gives the picker a cache of the hub that holds the policy's model, and small requests."""
    pod = deployment["spec"]["template"]["spec"]
    [container] = pod["containers"]
    container["image"] = image
    container["resources"]["requests"] = REQUESTS
    container["env"] += [{"name": "HF_HUB_OFFLINE", "value": "1"}, {"name": "HF_HUB_CACHE", "value": "/hub"}]
    folder, commit = f"models--Qwen--{MODEL}", "a" * 40
    files = [{"key": file.name, "path": f"{folder}/snapshots/{commit}/{file.name}"} for file in TOKENIZER.iterdir()]
    main = {"path": f"{folder}/refs/main", "fieldRef": {"fieldPath": "metadata.annotations['commit']"}}
    sources = [{"configMap": {"name": "tokenizer", "items": files}}, {"downwardAPI": {"items": [main]}}]
    deployment["spec"]["template"]["metadata"]["annotations"]["commit"] = commit
    pod["volumes"].append({"name": "hub", "projected": {"sources": sources}})
    container["volumeMounts"].append({"name": "hub", "mountPath": "/hub"})


def manifests_in_any_order(release: Release) -> None:
    if not (has_crd(POOLS) and has_crd(POLICIES)):
        raise Skipped(f"needs the CRDs {POOLS} and {POLICIES}")
    space, folder = release.space, REPOSITORY / "deploy/kubernetes/ack"
    picker, rules = (known_objects(space, (folder / name).read_text()) for name in ("picker.yaml", "pool.yaml"))
    fit(next(it for it in picker if it["kind"] == "Deployment"), release.current.image)
    pool = [it for it in rules if it["kind"] == "InferencePool"]
    parts = {"picker": picker, "pool": pool, "policy": [it for it in rules if it not in pool]}
    for order in "pool policy engines picker", "picker engines policy pool", "pool picker engines policy":
        print(f"  {order}", flush=True)
        for part in order.split():
            if part == "engines":
                release.start_engines(LISTENING, 2)
                continue
            space.apply(*parts[part])
            if part == "picker":
                # It goes on without a pool after 10 s, and answers then.
                wait_for("the picker", lambda: release.kvatlas("pool"))
        space.settle()
        wait_for("both engines", lambda: len(release.kvatlas("pool")["endpoints"]) == 2)
        wait_for("the policy's tokenizer", lambda: release.kvatlas("score", "--model", MODEL, "--prompt", "Hello"))
        everything = {"apiVersion": "v1", "kind": "List", "items": picker + rules}
        space.kubectl("delete", "--filename=-", text=json.dumps(everything))
        space.kubectl("delete", "deployment/engine")
        space.settle()


def providers(release: Release) -> None:
    if not has_crd(POOLS):
        raise Skipped(f"needs the CRD {POOLS}")
    documents = set()
    for size in "small", "replicated":
        for provider in "none", "envoy-gateway", "istio", "gke", "agentgateway", "ack":
            settings = f"frontEnd=picker,size={size},provider={provider},httpRoute.create=true,monitoring.enabled=true"
            documents |= set(release.helm("template", f"{settings},access.secret=own").split("\n---\n"))
    kinds = {line[6:] for document in documents for line in document.splitlines() if line.startswith("kind: ")}
    accepted = {it["kind"] for it in known_objects(release.space, "\n---\n".join(documents))}
    print(f"  {len(accepted)} kinds are accepted; without a CRD: {', '.join(sorted(kinds - accepted)) or 'none'}")
