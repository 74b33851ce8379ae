"""Each scenario breaks a healthy fleet, and says which alerts fire and what the panels show."""

from collections.abc import Callable
from urllib.error import HTTPError

from loadtest.suites.alerts.chart import panel_queries
from loadtest.suites.alerts.deployment import Failure
from loadtest.suites.alerts.engine import Behaviour
from loadtest.suites.alerts.fleet import Fleet, Gateway


def set_behaviour(gateway: Gateway, behaviour: Behaviour) -> None:
    for engine in gateway.engines:
        engine.behaviour = behaviour


def healthy(fleet: Fleet) -> None:
    fleet.start()
    fleet.expect_panel("Ready engines", 2)

    for title, expression in panel_queries().items():
        try:
            fleet.query(expression)
        except HTTPError as error:
            raise Failure(f"the panel '{title}' has a wrong query: {error.read().decode()}") from error


def dead_engines(fleet: Fleet) -> None:
    first, second = fleet.start()

    # Both gateways lose one engine, which counts once.
    first.engines[0].stop()
    second.engines[0].stop()
    fleet.expect('count(kvatlas_epp_engines{state="silent"} == 1)', 2)
    fleet.expect_alerts("KVAtlasEnginesDown")
    fleet.expect_panel("Engines that are not up, by state", 1)
    fleet.expect_panel("Ready engines", 1)

    # The second gateway still serves, and must not hide the first.
    first.engines[1].stop()
    fleet.expect_alerts("KVAtlasEnginesDown", "KVAtlasNoEndpoints", "KVAtlasServerErrors")
    fleet.expect("min(kvatlas_epp_endpoints)", 2)


def stalled_engines(fleet: Fleet) -> None:
    first, _ = fleet.start()

    # Without a better engine, requests wait until their clients leave, and get no status.
    set_behaviour(first, Behaviour.STALLS)
    fleet.expect('max(kvatlas_epp_engines{state="stalled"})', 2)
    fleet.expect_alerts("KVAtlasEnginesDown", "KVAtlasNoEndpoints")


def failing_requests(fleet: Fleet) -> None:
    first, second = fleet.start()

    # Where all engines fail, the requests may be at fault. So the engines can stay up.
    set_behaviour(first, Behaviour.ANSWERS_500)
    fleet.expect('count(ALERTS{alertname="KVAtlasServerErrors",severity="warning",alertstate="firing"})', 1)
    fleet.expect_panel("Ready engines", 2)

    set_behaviour(first, Behaviour.WORKS)
    fleet.expect_alerts()

    # A retry at the other engine serves the client, so only the engine's state shows the fault.
    # All requests have the same prompt, and so go to the same engine.
    in_use = max(second.engines, key=lambda engine: engine.requests)
    in_use.behaviour = Behaviour.ANSWERS_500
    fleet.expect_alerts("KVAtlasEnginesDown")


def dead_peer(fleet: Fleet) -> None:
    peer = fleet.start_gateway("peer", "--set", "cluster=ohio", "--region", "us")
    fleet.start("--peer", f"ohio=http://{peer.clients_address}")
    fleet.expect_panel("Available ranks in peer clusters", 2)

    peer.process.kill()
    fleet.expect_alerts("KVAtlasPeerDown", "KVAtlasPeerLost")
    fleet.expect('count(ALERTS{alertname="KVAtlasPeerDown",peer="ohio"})', 1)


def full_queue(fleet: Fleet) -> None:
    first, _ = fleet.start("--set", "epp.flow_control.enabled=true", "--set", "epp.flow_control.requests=3")

    set_behaviour(first, Behaviour.IS_SATURATED)
    fleet.expect_alerts("KVAtlasRequestsWait", "KVAtlasQueueRefuses")
    fleet.expect_panel("Requests in the queue", 3)

    set_behaviour(first, Behaviour.WORKS)
    fleet.expect_alerts()


SCENARIOS: dict[str, Callable[[Fleet], None]] = {
    "healthy": healthy,
    "dead-engines": dead_engines,
    "stalled-engines": stalled_engines,
    "failing-requests": failing_requests,
    "dead-peer": dead_peer,
    "full-queue": full_queue,
}
