"""The body that LiteLLM will send to an engine.

LiteLLM rewrites tools and messages, converts between APIs, and adds a deployment's parameters. No copy of
these rules would stay right, so LiteLLM's own code runs up to the point where it logs the outgoing request.
"""

from __future__ import annotations

import inspect
import json
import logging
from collections.abc import Mapping
from datetime import datetime
from importlib import import_module
from typing import Any

from litellm.litellm_core_utils.litellm_logging import Logging

from ._types import PickRequest

# The synchronous entry points, which run none of the other callbacks' asynchronous hooks.
_ENTRY_POINTS = {
    "chat": ("litellm.main", "completion"),
    "completion": ("litellm.main", "text_completion"),
    "responses": ("litellm.responses.main", "responses"),
    "messages": ("litellm.llms.anthropic.messages.native.handler", "anthropic_messages_handler"),
}
# In the order of a prompt, so that the turns of a conversation begin alike.
_PROMPT_FIELDS = """cache_salt chat_template chat_template_kwargs reasoning_effort reasoning tools documents
    instructions system messages input prompt""".split()
# Arguments that hold the real call's state, or would make a dry run retry or call something else.
_NOT_FOR_DRY_RUNS = frozenset(
    """metadata proxy_server_request secret_fields client shared_session base_url logger_fn model_list
    fallbacks context_window_fallback_dict num_retries retry_policy safeguards""".split()
)
# LiteLLM runs these tools itself, with requests of its own.
_HOSTED_TOOLS = ("mcp", "file_search")
# LiteLLM fetches parts of such a prompt during the call.
_STORED_PROMPTS = ("prompt_id", "vector_store_ids")
# A scorer matches a chat by its text if it cannot render the template.
_UNKNOWN_TEMPLATE = "{{ raise_exception('LiteLLM changes this prompt after routing') }}"


def api_of(call: Mapping[str, Any]) -> str | None:
    """The API that the client has called. None for calls without a prompt to cache, such as embeddings."""
    # The router keeps its state in `litellm_metadata` for the APIs that have a `metadata` of their own.
    if "model_group" in (call.get("litellm_metadata") or ()):
        if call.get("input"):
            return "responses"
        return "messages" if call.get("messages") else None
    if "file" in call:
        return None
    if call.get("prompt"):
        return "completion"
    return "chat" if call.get("messages") else None


def predict(api: str, call: Mapping[str, Any], deployment: Any, defaults: Mapping[str, Any]) -> dict[str, Any] | None:
    """None if only the real call can tell. Blocks for some milliseconds, and sends nothing to the engine."""
    module, name = _ENTRY_POINTS[api]
    entry_point = inspect.unwrap(getattr(import_module(module), name))
    arguments = _arguments(call, deployment, defaults)
    if any(map(arguments.get, _STORED_PROMPTS)) or any(map(_is_hosted, arguments.get("tools") or ())):
        return None

    try:
        entry_point(**arguments)
    except _Captured as captured:
        return logged_body(captured.args[0])
    except Exception as error:  # Mostly an invalid request, which the real call reports to the client.
        logging.getLogger("kvatlas").debug("LiteLLM's dry run has failed with %s", type(error).__name__)
    return None


def logged_body(additional_args: Mapping[str, Any]) -> dict[str, Any] | None:
    """The body among the arguments with which LiteLLM logs an outgoing request."""
    logged = additional_args.get("complete_input_dict")
    if not isinstance(logged, Mapping):
        return None
    body = {**logged, **(logged.get("extra_body") or {})}
    return {name: value for name, value in body.items() if name not in ("extra_body", "extra_headers")}


def changed_field(predicted: Mapping[str, Any], sent: Mapping[str, Any]) -> str | None:
    """The first field of the prompt that differs."""
    return next((name for name in _PROMPT_FIELDS if predicted.get(name) != sent.get(name)), None)


def by_tokens(body: Mapping[str, Any]) -> PickRequest:
    if "input" in body:
        return {"responses": body}
    return {"chat": body} if "messages" in body else {"completion": body}


def by_text(body: Mapping[str, Any], *, is_chat: bool) -> PickRequest:
    """A request that is matched with the prompts sent before, and not with the engines' events."""
    if not is_chat:
        values = [body[name] for name in _PROMPT_FIELDS if body.get(name)]
        parts = [part for value in values for part in (value if isinstance(value, list) else [value])]
        text = "\n".join(json.dumps(part, ensure_ascii=False, default=str) for part in parts)
        salt = {"cache_salt": body["cache_salt"]} if body.get("cache_salt") else {}
        body = {"messages": [{"role": "user", "content": text}], **salt}
    return {"chat": {**body, "chat_template": _UNKNOWN_TEMPLATE}}


class _Captured(BaseException):
    """No `Exception`, which LiteLLM would count as the deployment's failure."""


class _DryRun(Logging):  # type: ignore[misc]
    """Ends a call before its request is sent, and keeps the call from all loggers."""

    def pre_call(self, input: Any, api_key: Any, model: Any = None, additional_args: Any = None) -> None:
        raise _Captured(additional_args or {})

    def failure_handler(self, *_: Any, **__: Any) -> None:
        """The real call reports the failure."""

    def should_run_prompt_management_hooks(self, *_: Any, **__: Any) -> bool:
        """These hooks query prompt stores and vector stores."""
        return False


def _arguments(call: Mapping[str, Any], deployment: Any, defaults: Mapping[str, Any]) -> dict[str, Any]:
    """The call's arguments outweigh the router's defaults, and those the deployment's parameters."""
    shaping = import_module("litellm.router_rust.invoke.shaping")
    params = shaping.deployment_params_with_request_reasoning_override(deployment["litellm_params"], call)
    given = dict(call)
    shaping.merge_tools_from_deployment(params, given, defaults)
    given = {**params, **{name: value for name, value in defaults.items() if value is not None}, **given}

    given["litellm_metadata"] = {"model_group": deployment["model_name"]}
    arguments = {
        name: _copy(value)
        for name, value in given.items()
        if name not in _NOT_FOR_DRY_RUNS and not name.startswith(("_", "mock_"))
    }

    # Compaction would ask a model for a summary.
    management = arguments.pop("context_management", None)
    if isinstance(management, dict):
        edits = [edit for edit in management.get("edits", ()) if edit["type"].startswith("clear_")]
        arguments["context_management"] = {"edits": edits}

    dry_run = _DryRun(params["model"], [], False, "completion", datetime.now(), "kvatlas", "kvatlas")
    return arguments | {
        "model": params["model"],
        "model_info": _copy(deployment["model_info"]),
        # HTTP clients refuse this scheme, in case a version of LiteLLM sends before it logs.
        "api_base": f"dry-run+{params['api_base']}",
        "litellm_logging_obj": dry_run,
        "caching": False,
        "cache": {"no-cache": True, "no-store": True},
    }


def _is_hosted(tool: Any) -> bool:
    return isinstance(tool, Mapping) and tool.get("type") in _HOSTED_TOOLS


def _copy(value: Any) -> Any:
    """LiteLLM changes some arguments in place. Only containers are copied, because other objects may hold locks."""
    if isinstance(value, dict):
        return {name: _copy(each) for name, each in value.items()}
    return [_copy(each) for each in value] if isinstance(value, list) else value
