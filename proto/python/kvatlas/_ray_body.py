"""The prompt in a call's argument. Ray tells a router no path, so the body's fields must show its API."""

from __future__ import annotations

import sys
from types import SimpleNamespace
from typing import Any

from ray.serve._private import constants

from ._reports import _field
from ._types import PickRequest

_ANTHROPIC_FIELDS = ("system", "stop_sequences", "output_config")
_ANTHROPIC_BLOCKS = ("tool_use", "tool_result", "redacted_thinking")
_EMBEDDING_FIELDS = ("encoding_format", "dimensions")


def forward_responses() -> None:
    """Ray's `LLMRouter` runs in this process, and passes on only the bodies that have one of its routing keys."""
    ingress: Any = sys.modules.get("ray.llm._internal.serve.core.ingress.router")
    if hasattr(ingress, "_ROUTING_KEY_FIELDS") and "input" not in ingress._ROUTING_KEY_FIELDS:
        ingress._ROUTING_KEY_FIELDS = (*ingress._ROUTING_KEY_FIELDS, "input")


def prompt_of(body: Any) -> PickRequest | None:
    """None for an argument that is no body, and for a request that generates nothing."""
    is_from_ingress = isinstance(body, SimpleNamespace)
    if is_from_ingress:
        body = vars(body)

    if _field(body, "messages") is not None:
        if not _is_anthropic(body):
            return {"chat": body}
        if _field(body, "max_tokens") is not None:
            return {"messages": body}
        # At the ingress, such a body only counts its tokens.
        return None if is_from_ingress else {"chat": body}
    if _is_response(body):
        return {"responses": body}
    return {"completion": body} if _field(body, "prompt") is not None else None


def why_no_body(pending: Any, replicas: list[Any]) -> str | None:
    """The setting that has kept a client's body from the router. None for other calls."""
    if pending.metadata.is_http_request:
        return "Ray's proxy passes on no body; move `request_router_config` to a deployment that the ingress calls"

    is_streamed_directly = any(replica.backend_http_endpoint for replica in replicas)
    if not is_streamed_directly or pending.args or pending.metadata.call_method != "__call__":
        return None
    if not getattr(constants, "RAY_SERVE_INGRESS_REQUEST_ROUTER_FORWARD_BODY", False):
        return "HAProxy passes on no body; start Ray with RAY_SERVE_INGRESS_REQUEST_ROUTER_FORWARD_BODY=1"
    return "a request has come without a prompt; if it had one, raise RAY_SERVE_HAPROXY_INGRESS_REQUEST_ROUTER_BUFSIZE"


def _is_anthropic(body: Any) -> bool:
    """A body without any of these signs is a valid chat too."""
    blocks = (block for message in _items(body, "messages") for block in _items(message, "content"))
    return (
        any(_field(body, name) is not None for name in _ANTHROPIC_FIELDS)
        or any(_field(tool, "input_schema") is not None for tool in _items(body, "tools"))
        or any(_field(block, "type") in _ANTHROPIC_BLOCKS or _field(block, "source") for block in blocks)
    )


def _is_response(body: Any) -> bool:
    """Embeddings have an `input` too. One of a single text and without options cannot be told from a response."""
    if any(_field(body, name) is not None for name in _EMBEDDING_FIELDS):
        return False
    has_items = any(_field(item, "role") or _field(item, "type") for item in _items(body, "input"))
    return has_items or isinstance(_field(body, "input"), str)


def _items(value: Any, name: str) -> list[Any]:
    """Never reads an iterator, whose elements the replica still needs."""
    items = _field(value, name)
    return items if isinstance(items, list) else []
