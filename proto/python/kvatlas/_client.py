"""The calls."""

from __future__ import annotations

import math
import os
import time
import weakref
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import partial
from numbers import Real
from typing import TYPE_CHECKING, Any, Callable, TypeVar
from urllib.parse import urlencode

from ._affinity import ScorerOrder
from ._encoding import PICK_OBJECTS, SCORE_OBJECTS, encode
from ._errors import invalid
from ._multimodal import WHOLE_BODY_BYTES_MAX, with_shortened_items
from ._names import NamedServers
from ._picks import Pick, Picks
from ._raw_body import FIELDS
from ._reports import PICK_REPORTS, ROUTE_REPORTS, ReportApi, Reporter, RouteReport
from ._servers import REQUEST_BYTES, Server, refusal, with_failover
from ._throttle import with_backoff
from ._token import Token
from ._types import (
    Endpoint,
    EndpointScore,
    NoTokens,
    PeerEngines,
    PeerStanding,
    PickRequest,
    Request,
    Route,
    Scores,
    known,
)

if TYPE_CHECKING:
    from typing_extensions import Unpack

T = TypeVar("T")

DEFAULT_URL = "http://127.0.0.1:8090"
_PICKS_PER_CALL = 4096


class Client:
    """Threads and forked processes may share it. Every failure is an `Error`."""

    def __init__(
        self,
        url: str | Iterable[str] = DEFAULT_URL,
        *,
        timeout: float = 5.0,
        token: str | None = None,
        token_file: str | os.PathLike[str] | None = None,
        ca: str | None = None,
        server_name: str | None = None,
    ) -> None:
        """`url` is one address, or several in a list or with commas. The next one is asked when one fails.
        `score` spreads conversations over all addresses, and picks prefer the first.
        A host name stands for all its IP addresses.

        `timeout` is in seconds, for a whole call; only looking up a host name is not bounded.
        `token` is needed where KVAtlas lists its clients, `ca` where no authority of the system
        has signed its certificate: the file (PEM) of the one that has.
        `token_file` replaces `token`, and is read again when the token is renewed.
        `server_name` is the name in the certificate, if that is not the address's host.
        """
        urls = url.split(",") if isinstance(url, str) else url if isinstance(url, Iterable) else []
        bearer = Token(token, token_file)
        self._names = [NamedServers(Server(str(each).strip(), bearer, ca, server_name)) for each in urls]
        if not self._names:
            raise invalid("url", f"{url!r} has no address; expected http://HOST:8090")

        self._reporters: dict[tuple[Server, ReportApi], Reporter] = {}
        self._departed_reporters: list[weakref.ref[Reporter]] = []
        self._scorers = ScorerOrder()
        self._timeout = timeout

    def score(self, model: str = "", *, timeout: float | None = None, **request: Unpack[Request]) -> Scores:
        """Who holds how much of the prompt. `model` may be left out if the prompt is a body that names it."""
        deadline = self._deadline(timeout)

        # A scorer of version 0.6.0 ignores the query, but would refuse a field.
        estimates = request.pop("estimates", False)
        path = "/v1/score?estimates=true" if estimates else "/v1/score"

        body = encode({"model": model, **request}, objects=SCORE_OBJECTS)
        if estimates and len(body) > WHOLE_BODY_BYTES_MAX and any(request.get(name) is not None for name in FIELDS):
            body = with_shortened_items(body)

        def ask(server: Server, deadline: float) -> Scores:
            scores = server.call(path, body, deadline, partial(_scores, scorer=server.name))
            self._scorers.answered(server, scores)
            return scores

        def ask_in_turn() -> Scores:
            return with_failover(self._scorers.of(self._resolve(deadline), request), deadline, ask)

        return with_backoff(ask_in_turn, deadline)

    def report_route(self, scores: Scores, endpoint: str, *, prefill: str | None = None) -> RouteReport:
        """Reports that the prompt of `scores` goes to this candidate. Call it at once; it does not wait.

        For a retry at another endpoint, call it again and end only the last result.
        Nothing is sent if `scores` has no ticket.
        """
        # The scorer that has answered gets the conversation's next turn, and may have a store of its own.
        server = min(self._servers, key=lambda server: server.name != scores.scorer)
        return RouteReport(scores.ticket, endpoint, prefill, self._reporter(server, ROUTE_REPORTS))

    def pick(self, model: str = "", *, timeout: float | None = None, **request: Unpack[PickRequest]) -> Pick:
        """Where the request shall go. Text and tokens without `model` get the engines' model; a body names its own."""
        body = encode({"model": model, **request}, objects=PICK_OBJECTS)
        deadline = self._deadline(timeout)
        return with_failover(self._resolve(deadline), deadline, partial(self._pick, body), may_queue=True)

    def pick_batch(
        self,
        model: str,
        requests: Iterable[PickRequest],
        *,
        samples: int = 1,
        candidates: Sequence[str] | None = None,
        timeout: float | None = None,
    ) -> Picks:
        """Places requests together: equal prompts meet, and engines fill evenly.

        Returns `samples` picks for each request, in order. If one request cannot be placed, none is.
        """
        deadline, picks = self._deadline(timeout), Picks()
        try:
            for body in _batches(model, requests, samples, candidates):
                servers = self._resolve(deadline)
                picks += with_failover(servers, deadline, partial(self._pick_batch, body), may_queue=True)
        except BaseException:
            picks.cancel()
            raise
        return picks

    def endpoints(self, model: str = "", *, cluster: str = "", timeout: float | None = None) -> list[Endpoint]:
        """All endpoints that the index knows, or those of one base model or cluster."""

        def read(page: Any) -> tuple[list[Endpoint], str]:
            return [known(Endpoint, each) for each in page["endpoints"]], page["next_page_token"]

        deadline, endpoints, token = self._deadline(timeout), [], ""
        while True:
            query = urlencode({"model": model, "cluster": cluster, "page_token": token}, errors="replace")
            page, token = self._call(f"/v1/endpoints?{query}", None, deadline, read)
            endpoints += page
            if not token:
                return endpoints

    def record_route(
        self, address: str, keys: Sequence[int | str], *, timeout: float | None = None, **route: Unpack[Route]
    ) -> None:
        """For callers of `score`: a prompt was sent to this endpoint.

        `keys` are from the `route_keys` of its entry in `Scores.renderings`, or else from `Scores.route_keys`.
        """
        usual = {} if route.get("kind") == "estimated" else {"kind": "speculative", "lifetime": 5}
        body = encode({"address": address, "keys": keys, **usual, **route})

        def record(server: Server, deadline: float) -> None:
            server.call("/v1/routes", body, deadline, dict)

        deadline = self._deadline(timeout)
        with_failover(self._scorers.of_route(self._resolve(deadline), keys), deadline, record)

    def flush(self) -> None:
        """Waits until all reports have been sent."""
        departed = [reporter for each in self._departed_reporters if (reporter := each())]
        for reporter in [*self._reporters.values(), *departed]:
            reporter.flush()

    def close(self) -> None:
        self.flush()
        for server in self._servers:
            server.close()

    def __enter__(self) -> Client:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @property
    def _servers(self) -> list[Server]:
        return [server for name in self._names for server in name.servers]

    def _resolve(self, deadline: float) -> list[Server]:
        for name in self._names:
            name.refresh(deadline)
        return self._servers

    def _reporter(self, server: Server, api: ReportApi = PICK_REPORTS) -> Reporter:
        if reporter := self._reporters.get((server, api)):
            return reporter

        # The reporter of a server that has left its name lives as long as its requests and reports.
        self._departed_reporters = [each for each in self._departed_reporters if each()]
        servers = self._servers
        for key in list(self._reporters):
            if key[0] not in servers and (reporter := self._reporters.pop(key, None)):
                self._departed_reporters.append(weakref.ref(reporter))

        return self._reporters.setdefault((server, api), Reporter(server, api, self._timeout))

    def _deadline(self, timeout: float | None) -> float:
        seconds = self._timeout if timeout is None else timeout
        if not isinstance(seconds, Real) or math.isnan(seconds):
            raise invalid("timeout", f"found {seconds!r}; expected seconds")
        return time.monotonic() + float(seconds)

    def _call(self, path: str, body: bytes | None, deadline: float, read: Callable[[Any], T]) -> T:
        servers = self._resolve(deadline)
        return with_failover(servers, deadline, lambda server, until: server.call(path, body, until, read))

    def _pick(self, body: bytes, server: Server, deadline: float) -> Pick:
        return server.call("/v1/pick", body, deadline, lambda answer: Pick(answer, self._reporter(server)))

    def _pick_batch(self, body: bytes, server: Server, deadline: float) -> Picks:
        def read(answer: Any) -> Picks:
            picks = Picks(Pick(each, self._reporter(server)) for each in answer["picks"] if not each.get("error"))
            for each in answer["picks"]:
                if each.get("error"):
                    picks.cancel()
                    raise refusal(each["error"])
            return picks

        return server.call("/v1/pick/batch", body, deadline, read)


def _scores(answer: Any, scorer: str = "") -> Scores:
    rows = {name: [known(EndpointScore, each) for each in answer.get(name, ())] for name in ("endpoints", "peers")}
    peer_states = [_peer_standing(each) for each in answer.get("peer_states", ())]
    no_tokens = known(NoTokens, answer["no_tokens"]) if answer.get("no_tokens") else None
    return known(Scores, {**answer, **rows, "peer_states": peer_states, "no_tokens": no_tokens, "scorer": scorer})


def _peer_standing(values: Mapping[str, Any]) -> PeerStanding:
    engines = known(PeerEngines, values["engines"]) if "engines" in values else None
    return known(PeerStanding, {**values, "engines": engines})


def _batches(
    model: str, requests: Iterable[PickRequest], samples: int, candidates: Sequence[str] | None
) -> Iterator[bytes]:
    """The bodies of as few calls as the server's limits allow."""
    if not isinstance(samples, int) or not 1 <= samples <= _PICKS_PER_CALL:
        raise invalid("samples", f"found {samples!r}; expected 1 to {_PICKS_PER_CALL}")
    head = encode({"candidates": candidates, "requests": []}).removesuffix(b"]}")
    batch: list[bytes] = []
    size = 0
    for request in requests if isinstance(requests, Iterable) else [requests]:
        if not isinstance(request, Mapping):
            raise invalid("requests", f'found a {type(request).__name__}; expected mappings such as {{"text": "Hi"}}')
        if "samples" in request:
            raise invalid("samples", "a request has `samples`; pass it to `pick_batch`, for all requests")
        encoded = encode({"model": model, **request, "samples": samples})
        is_full = (len(batch) + 1) * samples > _PICKS_PER_CALL or len(head) + size + len(encoded) + 2 > REQUEST_BYTES
        if batch and is_full:
            yield head + b",".join(batch) + b"]}"
            batch, size = [], 0
        batch.append(encoded)
        size += len(encoded) + 1
    if batch:
        yield head + b",".join(batch) + b"]}"
