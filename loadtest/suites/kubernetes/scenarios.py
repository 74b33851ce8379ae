"""What operators do with a release. Each scenario begins with an empty namespace."""

import json
from collections.abc import Callable
from functools import partial

from loadtest.suites.kubernetes.cluster import Skipped, require, step, wait_for
from loadtest.suites.kubernetes.credentials import change_clients, keep_credentials
from loadtest.suites.kubernetes.groups import multi_node, multi_node_examples
from loadtest.suites.kubernetes.load import Load, load
from loadtest.suites.kubernetes.manifests import manifests_in_any_order, providers
from loadtest.suites.kubernetes.release import LISTENING, Release, Version, publishing_to

REPLICATED = "size=replicated"
VOLUME = "small.persistence.enabled=true"
REPLAY = "modelServers.replayPort=5700"


def previous(release: Release) -> Version:
    if release.previous is None:
        raise Skipped("needs --previous-chart and --previous-image")
    return release.previous


def roll_engines(release: Release, running: Load) -> None:
    step("engines are rolled three times")
    for _ in range(3):
        release.space.kubectl("rollout", "restart", "deployment/engine")
        release.space.settle()
        running.go_on()
    release.wait_until_exact()


def small(release: Release) -> None:
    space = release.space
    step("the gateway comes before its engines")
    settings = f"access.serviceAccounts.{space.name}/default=ask"
    release.deploy(settings)
    release.start_engines(LISTENING)
    with load(space) as running:
        release.wait_until_exact()
        release.kvatlas("doctor")
        roll_engines(release, running)
        step("the gateway is upgraded and rolled back")
        release.deploy(f"{settings},podLabels.round=2")
        release.roll_back()
        release.wait_until_exact()

    step("service accounts are clients")
    [pod] = release.pods("router")
    for audience, expected in (["--audience=kvatlas"], 200), ([], 200), (["--audience=other"], 401):
        token = space.kubectl("create", "token", "default", *audience).strip()
        status, text = release.ask(pod, 8090, "/metrics", token)
        require(status == expected, f"a token with {audience} got {status} {text[:200]}")

    for discovery in "pods", "dns":
        step(f"engines that are gone leave the pool, with discovery by {discovery}")
        release.start_engines(LISTENING, 1)
        release.deploy(f"{settings},discovery={discovery}")
        wait_for_ready_pods(release, 1)
        release.start_engines(LISTENING, 0)
        wait_for_ready_pods(release, 0)


def wait_for_ready_pods(release: Release, count: int) -> None:
    def is_counted() -> bool:
        lines = release.ask(release.pods("router")[0], 8090, "/metrics")[1].splitlines()
        return [float(line.split()[-1]) for line in lines if line.startswith("inference_pool_ready_pods{")] == [count]

    wait_for(f"{count} ready pods", is_counted)


def wait_until_divided(release: Release) -> None:
    def is_divided() -> bool:
        reports = [json.loads(release.ask(pod, 7501, "/v1/ingest")[1]) for pod in release.pods("ingestor")]
        heard = [it["publisher"] for report in reports for it in report["publishers"] if it["connections"]]
        addresses = sorted(name.split("/")[1].split("#")[0] for name in heard)
        require(addresses == sorted(release.engines()), f"heard: {addresses}")
        return True

    wait_for("one ingestor for each engine", is_divided)


def replicated(release: Release) -> None:
    space = release.space
    release.start_engines(LISTENING)
    release.deploy(REPLICATED)
    with load(space) as running:
        wait_until_divided(release)
        roll_engines(release, running)
        step("each ingestor is lost")
        for pod in release.pods("ingestor"):
            space.kubectl("delete", "pod", pod, "--force", "--grace-period=0")
            space.settle()
            wait_until_divided(release)
        release.wait_until_exact()

        step("a store node loses its volume")
        space.kubectl("delete", "pvc/data-q-store-1", "--wait=false")
        space.kubectl("delete", "pod/q-store-1")
        space.settle()
        release.wait_for_voters(3)

        step("the store grows to five nodes, and no pod restarts")
        before = set(space.pods("app.kubernetes.io/name=kvatlas").items())
        release.deploy(f"{REPLICATED},store.replicas=5")
        release.wait_for_voters(5)
        require(before < set(space.pods("app.kubernetes.io/name=kvatlas").items()), "pods were replaced")

        step("it shrinks to three")
        release.refuses(REPLICATED, "store.shrinkTo=3")
        release.refuses(f"{REPLICATED},store.replicas=5,store.persistence.size=30Gi", "--cascade=orphan")
        for node in "5", "4":
            release.kvatlas("store", "remove", node, role="store")
        release.deploy(f"{REPLICATED},store.shrinkTo=3")
        release.wait_for_voters(3)

        step("it grows again, and the old confirmation does not shrink it")
        space.kubectl("delete", "pvc/data-q-store-4", "pvc/data-q-store-5")
        release.deploy(f"{REPLICATED},store.replicas=5,store.shrinkTo=3")
        release.wait_for_voters(5)
        release.refuses(f"{REPLICATED},store.shrinkTo=3", "left over")
        release.wait_until_exact()


def several_stores(release: Release) -> None:
    space = release.space
    for store in "a", "b":
        release.start_engines(LISTENING, 2, store)
    chart = release.current.chart
    example = f"--values={chart}/examples/several-stores.yaml"
    space.helm("install", "q", str(chart), example, "--values=-", text=release.values(release.current))
    space.settle()

    def stores_of_engines() -> list[str]:
        return sorted(row["cluster"] for row in release.kvatlas("endpoints") if row["incarnation"])

    with load(space):
        release.wait_until_exact()
        require(stores_of_engines() == ["a", "a", "b", "b"], f"the engines' stores are {stores_of_engines()}")
        wait_for("no findings", lambda: release.kvatlas("doctor") == [])

    step("a drain in the second store reaches all gateways")
    drained = f"{min(space.pods('kvatlas-store=b').values())}:8000"
    release.kvatlas("pool", "drain", drained, "--wait")
    for pod in release.pods("router"):
        endpoints = json.loads(release.ask(pod, 8090, "/v1/pool")[1])["endpoints"]
        require([it["address"] for it in endpoints if it["drained"]] == [drained], f"{pod} has {endpoints}")

    step("departed engines leave the second store")
    release.start_engines(LISTENING, 0, "b")
    wait_for("only the first store's engines", lambda: stores_of_engines() == ["a", "a"])


def upgrade(settings: str, engines: list[str], *flags: str) -> Callable[[Release], None]:
    def play(release: Release) -> None:
        old = previous(release)
        release.helm("install", settings, version=old)
        release.start_engines(engines)
        release.space.settle()
        with load(release.space) as running:
            running.calm_down()
            step("upgrade")
            release.deploy(settings, *flags)
            if REPLAY in settings:
                release.wait_until_exact()

    return play


def rollback(release: Release) -> None:
    old, settings = previous(release), f"{REPLICATED},{REPLAY}"
    release.helm("install", settings, version=old)
    release.start_engines(publishing_to("q-ingestor"))
    release.space.settle()
    with load(release.space) as running:
        running.calm_down()
        release.deploy(settings)
        step("rollback to the previous release")
        release.roll_back()
        release.wait_for_voters(3)


def sizes(release: Release) -> None:
    release.deploy(REPLAY)
    for host in "q-ingestor", "q-events", "q-epp":
        step(f"engines publish to {host}")
        release.start_engines(publishing_to(host), 2)
        release.space.settle()
        with load(release.space):
            release.wait_until_exact()
    # The index is another one, so conversations may move until the engines have replayed.
    with load(release.space, may_move=True):
        step("small to replicated")
        release.deploy(f"{REPLAY},{REPLICATED}")
        release.wait_until_exact()
        step("rollback")
        release.roll_back()
        release.wait_until_exact()


def upgrade_with_volume(release: Release) -> None:
    old = previous(release)
    release.start_engines(LISTENING, 1)
    release.deploy(VOLUME, version=old)
    for number in 1, 2:
        release.deploy(f"{VOLUME},podLabels.round={number}")
    release.roll_back()
    with load(release.space):
        release.wait_until_exact()


def volume(release: Release) -> None:
    release.start_engines(LISTENING, 1)
    release.deploy("size=small")
    step("a volume is added, and kept by an upgrade")
    release.deploy(VOLUME)
    release.deploy(f"{VOLUME},podLabels.round=2")
    step("a mistake in the configuration leaves the pod running")
    before = release.pods("router")
    release.refuses(f"{VOLUME},config.epp.no_such_setting=1", "config-check")
    require(release.pods("router") == before, "the pod was replaced")
    step("the volume is taken away")
    release.deploy("size=small")
    with load(release.space):
        release.wait_until_exact()


SCENARIOS: dict[str, Callable[[Release], None]] = {
    "small": small,
    "replicated": replicated,
    "several-stores": several_stores,
    "upgrade-small": upgrade("size=small", publishing_to("q-epp"), "--reuse-values"),
    "upgrade-replicated": upgrade(f"{REPLICATED},{REPLAY}", publishing_to("q-ingestor")),
    "upgrade-volume": upgrade_with_volume,
    "upgrade-credentials": lambda release: keep_credentials(release, previous(release)),
    "upgrade-clients": lambda release: change_clients(release, previous(release)),
    "credentials": keep_credentials,
    "clients": change_clients,
    "rollback": rollback,
    "sizes": sizes,
    "volume": volume,
    "multi-node-small": partial(multi_node, settings="size=small"),
    "multi-node-replicated": partial(multi_node, settings=REPLICATED),
    "multi-node-examples": multi_node_examples,
    "manifests": manifests_in_any_order,
    "providers": providers,
}
