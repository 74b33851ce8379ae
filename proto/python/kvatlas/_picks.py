"""A decision, and the reports about its request."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from ._errors import invalid
from ._reports import OpenRequest, Reporter
from ._types import known


@dataclass(frozen=True)
class PickedEndpoint:
    address: str  # `ip:port`.
    url: str  # Without `/v1`.
    candidate: str  # As the request spelled it. Empty without candidates.
    reusable_tokens: int
    rank: int | None = None


class Pick(OpenRequest):
    """Where a request goes. It counts as load there until it ends."""

    def __init__(self, answer: Mapping[str, Any], reporter: Reporter) -> None:
        self.endpoints = [known(PickedEndpoint, each) for each in answer["endpoints"]]  # The choice, then fallbacks.
        self._endpoint = self.endpoints[0]
        self.headers: dict[str, str] = answer["headers"]  # To send to the first endpoint, such as its rank.
        self.source: dict[str, Any] | None = answer.get("source")  # Where it is to fetch a prefix: `address`, `tokens`.
        self.prefill: dict[str, Any] | None = answer.get("prefill")  # An SGLang that gets the request too: `url`.
        self.model: str = answer["model"]
        self.reason: str = answer["reason"]
        self.mode: str = answer["mode"]
        self.prompt_tokens: int = answer["prompt_tokens"]
        self.unknown_candidates: list[str] = answer["unknown_candidates"]
        self.request_id: str = answer["request_id"]  # For `kvatlas why`.
        self.ticket: str = answer["ticket"]
        self._reporter = reporter

    @property
    def endpoint(self) -> PickedEndpoint:
        """Set it to the fallback that you use, or to its address, URL or candidate."""
        return self._endpoint

    @endpoint.setter
    def endpoint(self, used: PickedEndpoint | str) -> None:
        for each in self.endpoints:
            if used and used in (each, each.address, each.url, each.candidate):
                self._endpoint = each
                return
        raise invalid("endpoint", f"{used!r} is none of this pick's endpoints")

    @property
    def url(self) -> str:
        return self.endpoint.url

    @property
    def extra_body(self) -> dict[str, Any]:
        """The members to add to the request's body, for `source` or `prefill`. Empty for a fallback."""
        if self.endpoint is not self.endpoints[0]:
            return {}
        if self.prefill:
            members = {name: self.prefill[name] for name in ("bootstrap_host", "bootstrap_port", "bootstrap_room")}
            if self.prefill.get("rank") is not None:
                members["disagg_prefill_dp_rank"] = self.prefill["rank"]
            return members
        if not self.source:
            return {}
        named = {name: self.source[name] for name in ("kv_request_id", "remote_host", "remote_port")}
        return {"kv_transfer_params": {"remote_kv_source": named}}

    @property
    def prefill_extra_body(self) -> dict[str, Any]:
        """The members to add to the body for `prefill`. Empty if that engine needs no request."""
        members = self.extra_body if self.prefill else {}
        if "disagg_prefill_dp_rank" in members:
            members["routed_dp_rank"] = members["disagg_prefill_dp_rank"]
        return members

    def first_token(self) -> None:
        """The engine has computed the prompt. Repeating the call extends the `ttl`."""
        if not self._has_ended:
            self._report("first_token")

    def __repr__(self) -> str:
        return f"Pick({self.endpoint}, reason={self.reason!r}, request_id={self.request_id!r})"

    def _report(self, event: str, **details: Any) -> None:
        fallback = None if self.endpoint is self.endpoints[0] else self.endpoint.address
        self._reporter.add({"ticket": self.ticket, "event": event, "endpoint": fallback, **details})


class Picks(list[Pick]):
    """The picks of a batch. Leaving a `with` block ends those that have not ended."""

    def cancel(self) -> None:
        for pick in self:
            pick.cancel()

    def __enter__(self) -> Picks:
        return self

    def __exit__(self, exception: object, *_: object) -> None:
        for pick in self:
            pick.__exit__(exception)
