"""Requests, and the answers about the index. `proto/kvatlas/v1` explains every field."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol, TypedDict, TypeVar, Union

T = TypeVar("T")

# A request's body, parsed or as its JSON.
Body = Union[Mapping[str, Any], bytes, bytearray, memoryview]


class Array(Protocol):
    """An array of numpy, or a tensor of torch on any device."""

    def __array__(self) -> Any: ...


class Prompt(TypedDict, total=False):
    """Exactly one of the first six is the prompt."""

    text: str
    chat: Body  # The body of a request to /v1/chat/completions.
    completion: Body  # To /v1/completions.
    responses: Body  # To /v1/responses.
    messages: Sequence[Any] | Body  # A list as for OpenAI, or the body of Anthropic's /v1/messages.
    tokens: Sequence[int] | Array
    tools: Sequence[Any] | None  # With a list of `messages` only.
    chat_template_kwargs: Mapping[str, Any] | None  # With a list of `messages` only.
    cache_salt: str | None
    candidates: Sequence[str] | None  # Without it: all endpoints.
    request_id: str | None


class Request(Prompt, total=False):
    """What `score` takes beside the model. A candidate is `[cluster/]ip[:port][#rank]`."""

    keys: Mapping[str, Any]  # In place of a prompt: `values`, `form`, `block_size`, `prompt_tokens`.
    estimates: bool  # Where KV events cannot tell, also count the routes of `report_route`.
    lora: str | None
    items: Sequence[Mapping[str, Any]]  # `identifier`, `offset`, `length`; with `tokens` only.
    weights: Mapping[str, float]  # 0 to 1 for `gpu`, `cpu`, `disk`, `remote`.
    limit: int
    best_holders: int  # So many of the best beside the candidates, and no others.
    # Chooses among best holders that hold equally much. Set it to repeat a choice;
    # with 0, the choice is random.
    seed: int
    include_unmatched: bool
    include_token_ids: bool
    include_route_keys: bool
    estimation: Mapping[str, int]  # `block_bytes`, `max_blocks`.
    held_prefix_only: bool
    include_servable: bool


class PickRequest(Prompt, total=False):
    """What `pick` takes beside the model. A candidate is `host:port`, a base URL, or a name in the pool."""

    conversation: str | None  # The same for all turns.
    priority: int | None  # Higher goes first.
    regions: Sequence[str] | None  # The request is refused unless the picker's cluster is in one of them.
    tenant: str | None
    ttl: float | None  # Seconds without a report until the request stops counting as load; 60 by default.


class Route(TypedDict, total=False):
    """What `record_route` takes beside the address and the keys."""

    kind: str  # "speculative", the default, or "estimated".
    lifetime: float  # Seconds; 5 by default for a speculative route.
    cluster: str
    rank: int
    capacity: int


@dataclass(frozen=True)
class EndpointScore:
    cluster: str
    address: str  # `ip` or `ip:port`, as the engine's events name it.
    rank: int
    matched_blocks: int
    matched_tokens: int
    reusable_tokens: int  # What the engine would reuse if it began now.
    by_medium: dict[str, int]
    score: float  # Reusable tokens, weighted by medium, over the prompt's: 0 to 1.
    trust: str  # "exact", "partial", "suspect" or "estimated".
    incarnation: int
    block_size: int
    profile: str
    last_event_us: int
    speculative_tokens: int
    servable_tokens: int = 0  # With `include_servable`: what other engines can fetch from it.
    unheard_ms: int = 0  # Since an ingestor last heard it; 0 while one does.
    learning: str | None = None  # After missed events: `checking`, `linking` or `done`.
    trust_reason: str | None = None  # Why it is `suspect` or `partial`, such as `upper_bound`.
    candidate: str | None = None  # Its entry in `candidates`, if that is a URL or a name.
    weighted_tokens: int = 0  # The number to schedule by. It allows for tiers, hybrid models and trust.
    estimated_tokens: int = 0  # With `estimates`: the prefix that schedulers have sent here. 0 where events tell all.
    estimated_blocks: int = 0  # The number of the prompt's hashes that `estimated_tokens` stand for.


@dataclass(frozen=True)
class PeerEngines:
    """How well a peer's index knows its engines. Each data-parallel rank counts as one."""

    total: int
    unheard: int  # Their KV events do not arrive, so their blocks are left out.
    learning: int  # They may hold blocks that the index lacks.


@dataclass(frozen=True)
class PeerStanding:
    cluster: str
    state: str  # "starting", "live", "lost", or "unheard" if all its engines are.
    age_ms: int  # Since its sample of block keys was last read.
    has_model: bool  # Its engines have stored blocks of the model.
    engines: PeerEngines | None = None  # Unknown before its first sample.


@dataclass(frozen=True)
class NoTokens:
    """Why the scorer could not tokenize a prompt."""

    code: int  # A status code of gRPC.
    message: str = ""
    field: str | None = None
    loading: bool = False  # The tokenizer is being loaded.


@dataclass(frozen=True)
class Scores:
    model: str
    endpoints: list[EndpointScore]  # Best first. Empty if nobody holds anything.
    revision: int
    age_ms: int
    state: str  # "live", or "stale": the scorer is behind its store, or cut off from it.
    lora: str | None = None
    prompt_tokens: int | None = None  # None if only keys were given.
    prompt_tokens_estimated: bool = False
    prompt_extent: str = "whole"
    prompt_blocks: int | None = None
    warnings: list[str] = field(default_factory=list)
    unknown_candidates: list[str] = field(default_factory=list)
    unlisted_blocks: int | None = None  # With `best_holders`: the match of the next best.
    token_ids: list[int] = field(default_factory=list)
    route_keys: list[dict[str, Any]] = field(default_factory=list)
    stores: list[dict[str, Any]] = field(default_factory=list)
    peers: list[EndpointScore] = field(default_factory=list)  # Other clusters, estimated.
    renderings: list[dict[str, Any]] = field(default_factory=list)  # With several kinds of engines.
    peer_states: list[PeerStanding] = field(default_factory=list)  # Every other cluster, also without a match.
    estimated_prompt_tokens: int = 0  # With `estimates`: the whole prompt's length. 0 if events tell all.
    no_tokens: NoTokens | None = None  # With `estimates`: the whole answer is an estimate.
    ticket: str = field(default="", repr=False)  # With `estimates`. Empty from a scorer of version 0.6.0.
    scorer: str = field(default="", compare=False)  # The address that has answered.


@dataclass(frozen=True)
class Endpoint:
    """One rank of an engine, as the index knows it."""

    cluster: str
    address: str
    rank: int
    model: str
    trust: str
    incarnation: int
    last_event_us: int
    blocks: dict[str, int]  # By medium.
    spaces: list[dict[str, Any]]
    unheard_ms: int = 0  # Since an ingestor last heard it; 0 while one does.
    learning: dict[str, Any] | None = None  # How far the index has recovered from missed events.
    trust_reason: str | None = None  # As in `EndpointScore`.
    behind: bool = False  # With `unheard_ms`: its events still reach the index, but late.


def known(kind: type[T], values: Mapping[str, Any]) -> T:
    """Makes a dataclass from the fields that it has. Newer servers may send more."""
    names = vars(kind)["__dataclass_fields__"]
    return kind(**{name: value for name, value in values.items() if name in names})
