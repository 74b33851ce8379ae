"""Engines on two pods each. StatefulSets with the labels of a LeaderWorkerSet stand in for its controller."""

import time
from typing import Any

from loadtest.suites.kubernetes.cluster import Failure, Skipped, has_crd, require, step, wait_for
from loadtest.suites.kubernetes.load import load
from loadtest.suites.kubernetes.release import ENGINES, LISTENING, REPOSITORY, Release

SETS = "leaderworkersets.leaderworkerset.x-k8s.io"
LABEL = "leaderworkerset.sigs.k8s.io"
GROUPS = 2
RANKS = 4
FLAGS = [*LISTENING, f"--ranks={RANKS}", f"--worker-ranks={RANKS // 2}"]


def multi_node(release: Release, settings: str) -> None:
    space = release.space
    for group in range(GROUPS):
        start_group(release, group)
    release.deploy(settings)

    # Without its events, a rank's conversations may be taken for evicted.
    with load(space, may_move=True):
        wait_for_all_ranks(release)

        step("a worker is deleted")
        replace(release, "worker-0-0")

        step("a worker stays away, and doctor names its ranks")
        space.kubectl("scale", "statefulset/worker-1", "--replicas=0")
        wait_for("the finding", lambda: "No KV events from rank 2, 3" in findings(release))
        space.kubectl("scale", "statefulset/worker-1", "--replicas=1")
        wait_for_all_ranks(release)
        wait_for("the finding's end", lambda: "No KV events from" not in findings(release))

        step("a whole group is deleted")
        replace(release, "leader-0-0", "worker-0-0")


def multi_node_examples(release: Release) -> None:
    if not has_crd(SETS):
        raise Skipped(f"needs the CRD {SETS}")
    for name in "weights", "vllm", "sglang":
        file = REPOSITORY / f"deploy/chart/examples/multi-node/{name}.yaml"
        release.space.kubectl("create", "--dry-run=server", "--validate=strict", f"--filename={file}")


def start_group(release: Release, group: int) -> None:
    """The pool selects only the leader."""
    labels = {f"{LABEL}/name": "engine", f"{LABEL}/group-index": str(group)}
    leader_labels = labels | {f"{LABEL}/worker-index": "0"} | dict([ENGINES.split("=")])
    leader = f"leader-{group}"
    service = {"clusterIP": "None", "publishNotReadyAddresses": True, "selector": leader_labels}

    worker = release.engine_pod([*FLAGS, f"--worker-of={leader}"])
    del worker["containers"][0]["readinessProbe"]

    release.space.apply(
        {"apiVersion": "v1", "kind": "Service", "metadata": {"name": leader}, "spec": service},
        stateful_set(leader, leader_labels, release.engine_pod(FLAGS)),
        stateful_set(f"worker-{group}", labels | {f"{LABEL}/worker-index": "1"}, worker),
    )


def stateful_set(name: str, labels: dict[str, str], pod: dict[str, Any]) -> dict[str, Any]:
    template = {"metadata": {"labels": labels}, "spec": pod}
    spec = {"serviceName": name, "selector": {"matchLabels": labels}, "template": template}
    return {"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": name}, "spec": spec}


def replace(release: Release, *pods: str) -> None:
    space = release.space
    before = space.pods(f"{LABEL}/name")
    began = time.monotonic()
    space.kubectl("delete", "pod", *pods)
    wait_for("the new pods", lambda: set(pods) <= set(space.pods(f"{LABEL}/name")))

    after = space.pods(f"{LABEL}/name")
    if any(before[pod] == after[pod] for pod in pods):
        raise Skipped("needs a cluster that gives a new pod another address")

    wait_for_all_ranks(release)
    moves = ", ".join(f"{pod} from {before[pod]} to {after[pod]}" for pod in pods)
    step(f"{moves}: new events of all ranks after {time.monotonic() - began:.0f} s")


def wait_for_all_ranks(release: Release) -> None:
    """Until each rank is exact, with a message that is newer than this call."""

    def listed() -> dict[tuple[str, int], Any]:
        return {(row["address"], row["rank"]): row for row in release.kvatlas("endpoints")}

    expected = {(engine, rank) for engine in release.engines() for rank in range(RANKS)}
    require(len(expected) == GROUPS * RANKS, f"leaders are missing: {release.engines()}")
    old_sequences = {rank: row["next_sequence"] for rank, row in listed().items()}

    def are_heard() -> bool:
        exact = {rank: row["next_sequence"] for rank, row in listed().items() if row["trust"] == "exact"}
        heard = {rank for rank, sequence in exact.items() if sequence > old_sequences.get(rank, 0)}
        require(expected <= heard, f"not heard: {sorted(expected - heard)}")
        return True

    wait_for("new events of all ranks", are_heard)


def findings(release: Release) -> str:
    """With findings, `kvatlas doctor` fails."""
    try:
        release.kvatlas("doctor")
    except Failure as failure:
        return str(failure)
    return ""
