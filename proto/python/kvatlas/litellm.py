"""Routing for LiteLLM: `callbacks: kvatlas.litellm.routing` in the proxy's `litellm_settings`.

It is a prompt caching check, because LiteLLM asks that check after all other callbacks' filters, and takes its
answer as a preference that regions, tags and context lengths overrule. A `CustomRoutingStrategyBase` cannot be
named in the proxy's configuration, and would replace LiteLLM's cooldowns and its own choice.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import AsyncIterator, Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from dataclasses import dataclass
from typing import Any

import litellm
from cachetools import LRUCache, TTLCache
from litellm.caching.dual_cache import DualCache
from litellm.router_utils.pre_call_checks.prompt_caching_deployment_check import PromptCachingDeploymentCheck

from ._litellm_body import api_of, by_text, by_tokens, changed_field, logged_body, predict
from ._litellm_router import RouterState
from ._picks import Pick
from ._plugin import UNSENT_SECONDS, Advisor, WrongModelError
from ._types import PickRequest

# Not every cancelled call can be noticed. Longer answers show in the engine's own metrics.
_TTL_SECONDS = 60
# How long a model's prompts are matched by text after LiteLLM has sent another body than predicted.
_BY_TEXT_SECONDS = 600
_TICKET = "kvatlas_ticket"
# LiteLLM filters and weighs by these after the plugin.
_MUST_BE_EQUAL = ("model", "tags", "tag_regex", "weight", "max_input_tokens")
_MUST_BE_ABSENT = ("rpm", "tpm", "itpm", "otpm")
_USE_GATEWAY = "remove that, or make `kvatlas gateway` the `api_base` of one deployment"
_USE_TESTED_VERSION = "install a version of LiteLLM that docs/guides/integrations/litellm.md names"


@dataclass
class _Attempt:
    pick: Pick
    deployment_id: str
    model: str
    api: str
    predicted_body: Mapping[str, Any] | None
    # From the deployment's `model` to the pick's, both with the provider's prefix. Empty if they are equal.
    renamed: Mapping[str, str]
    stop_watching: Callable[[], object] = lambda: None


class Routing(PromptCachingDeploymentCheck):  # type: ignore[misc]
    """Takes `url`, `token_file`, `ca` and `timeout`."""

    def __init__(self, *url: Any, **settings: Any) -> None:
        super().__init__(DualCache())
        self._advisor = Advisor(*url, **settings)
        self._attempts: TTLCache[str, _Attempt] = TTLCache(100_000, 10 * _TTL_SECONDS)
        # The deployment of each ticket whose call LiteLLM has not begun.
        self._unsent: dict[str, str] = {}
        # The ids of the deployments that KVAtlas has been offered.
        self._offered: LRUCache[str, None] = LRUCache(100_000)
        self._by_text_until: dict[tuple[str, str], float] = {}
        self._dry_runs = ThreadPoolExecutor(thread_name_prefix="kvatlas")

    def filters_deployments_for(self, request_kwargs: Any) -> bool:
        return True

    async def async_preferred_deployment_id(
        self, model: str, healthy_deployments: list[Any], messages: Any, request_data: Any
    ) -> Any:
        if type(self).async_filter_deployments is not Routing.async_filter_deployments:
            # LiteLLM does not call the filter of a prompt caching check, and a subclass may have rules there.
            left = await self.async_filter_deployments(
                model, healthy_deployments, messages, request_kwargs=request_data
            )
            return random.choice(left)["model_info"]["id"] if 0 < len(left) < len(healthy_deployments) else None

        preferred = await self._prefer(model, healthy_deployments, messages, request_data)
        if preferred is None and (check := _builtin_check()):
            return await check.async_preferred_deployment_id(model, healthy_deployments, messages, request_data)
        return preferred

    async def async_filter_deployments(
        self, model: str, healthy_deployments: list[Any], messages: Any, request_kwargs: Any = None, **_: Any
    ) -> list[Any]:
        """For callers that know no preferences."""
        preferred = await self._prefer(model, healthy_deployments, messages, request_kwargs)
        return [each for each in healthy_deployments if each["model_info"]["id"] == preferred] or healthy_deployments

    async def async_pre_call_deployment_hook(self, kwargs: dict[str, Any], call_type: Any) -> dict[str, Any] | None:
        """Tells the engine its rank, its prefill endpoint and its source, and names the model as it needs."""
        self._warn_if_never_asked()
        pick = self._find(kwargs)
        preferred = self._unsent.pop(pick.ticket, None) if pick else None
        # A call with a key of its own gets a copy of its deployment, with another id.
        used = kwargs.get("model_info") or {}
        if pick and preferred and preferred not in (used.get("id", preferred), used.get("original_model_id")):
            self._withdraw(pick)
            text = f"a rule in LiteLLM's `router_settings` has excluded {pick.url}; {_USE_GATEWAY}"
            self._advisor.warn("overruled", text)
            return None
        if not pick:
            return None

        # Nested calls carry the same ticket, and may go to another model or engine.
        attempt = self._attempts.get(pick.ticket)
        if attempt and kwargs.get("model") in attempt.renamed and kwargs.get("api_base") == pick.endpoint.candidate:
            kwargs = {**kwargs, "model": attempt.renamed[kwargs["model"]]}
        if not pick.headers:
            return kwargs
        if pick.extra_body:
            kwargs = {**kwargs, "extra_body": {**(kwargs.get("extra_body") or {}), **pick.extra_body}}
        return {**kwargs, "extra_headers": {**(kwargs.get("extra_headers") or {}), **pick.headers}}

    def log_pre_api_call(self, model: str, messages: Any, kwargs: Any) -> None:
        """Compares the outgoing body with the predicted one. Other callbacks may have changed it."""
        attempt = self._attempts.get(str(_metadata(kwargs.get("litellm_params") or {}).get(_TICKET)))
        sent = logged_body(kwargs.get("additional_args") or {})
        if not attempt or not sent:
            return

        if attempt.predicted_body is None:
            cause = "no dry run gave their bodies in time, as with MCP tools, stored prompts or `supported_endpoints`"
        elif field := changed_field(attempt.predicted_body, sent):
            self._by_text_until[attempt.model, attempt.api] = time.monotonic() + _BY_TEXT_SECONDS
            cause = f"a callback, or `litellm_params` that differ among deployments, changed `{field}` after routing"
        else:
            return
        text = f"prompts for {attempt.model} are matched by text, because {cause}; {_USE_GATEWAY}"
        self._advisor.warn(f"body of {attempt.model}", text, lacking="the engines' events")

    async def async_post_call_streaming_iterator_hook(
        self, user_api_key_dict: Any, response: Any, request_data: Any
    ) -> AsyncIterator[Any]:
        """Only the proxy calls it."""
        is_first = True
        try:
            async for chunk in response:
                if is_first and (pick := self._find(request_data)):
                    pick.first_token()
                is_first = False
                yield chunk
        except BaseException:
            if pick := self._take(request_data):
                pick.cancel()
            raise

    async def async_log_success_event(self, kwargs: Any, response_obj: Any, start_time: Any, end_time: Any) -> None:
        if pick := self._take(kwargs.get("litellm_params") or {}):
            if kwargs.get("cache_hit"):
                pick.cancel()
            pick.done(getattr(response_obj, "usage", None))

    async def async_post_call_failure_deployment_hook(
        self, request_data: Any, exception: Any, *_: Any, **__: Any
    ) -> None:
        if pick := self._take(request_data):
            pick.failed(getattr(exception, "status_code", None))

    async def async_log_failure_event(self, kwargs: Any, response_obj: Any, start_time: Any, end_time: Any) -> None:
        """A stream has broken. The hook above has seen all other failures."""
        if kwargs.get("completion_start_time") and (pick := self._take(kwargs.get("litellm_params") or {})):
            pick.failed()

    async def _prefer(self, model: str, deployments: list[Any], messages: Any, call: Any) -> str | None:
        """The id of the deployment that KVAtlas chooses. Fails the call only if another model would answer."""
        call = dict(call or {})
        if messages and not call.get("prompt") and not call.get("input"):
            call.setdefault("messages", messages)
        try:
            if _metadata(call).get("is_silent_experiment"):  # A mirrored call has copied its original's ticket.
                _metadata(call).pop(_TICKET, None)
            if earlier := self._take(call):
                earlier.cancel()
            return await self._ask(model, deployments, call)
        except WrongModelError as error:
            refusal = litellm.NotFoundError if error.code == "not_found" else litellm.BadRequestError
            raise refusal(message=str(error), model=model, llm_provider="") from None
        except Exception as error:
            text = f"the plugin has failed with {error!r}; {_USE_TESTED_VERSION}"
            self._advisor.warn("failed", text)
            return None

    async def _ask(self, model: str, deployments: list[Any], call: Mapping[str, Any]) -> str | None:
        api = api_of(call)
        if not api or call.get("previous_response_id"):  # LiteLLM knows which deployment has it.
            return None
        engines = _engines(deployments, call)
        if engines is None and sum(bool(each["litellm_params"].get("api_base")) for each in deployments) > 1:
            self._warn_of_unmarked(model, deployments)
        if not engines:
            return None

        first = next(iter(engines.values()))
        # The only engine that a retry or session affinity has left may still need another name for the model.
        if len(engines) == 1 and first["model_info"]["id"] not in self._offered:
            return None
        router = RouterState(first["model_info"]["id"])
        obstacle = "routing_groups" if router.is_priority_group(model) else _obstacle(engines)
        if obstacle:
            text = f"LiteLLM chooses among the deployments of {model} by `{obstacle}`; {_USE_GATEWAY}"
            self._advisor.warn(f"rules of {model}", text)
            return None
        if not router.is_known:
            text = f"LiteLLM's router was not found; {_USE_TESTED_VERSION}"
            self._advisor.warn("router", text, lacking="`max_parallel_requests`")

        self._offered.update(dict.fromkeys(each["model_info"]["id"] for each in engines.values()))
        if self._advisor.is_paused:
            return None
        body = await self._predict(api, call, first, router)
        request = self._request(model, api, call, body)
        served_model = body["model"] if body else first["litellm_params"]["model"].partition("/")[2]
        pick = await self._place(served_model, request, engines, router)
        if not pick:
            return None

        is_response = "input" in body if body else not first["litellm_params"].get("use_chat_completions_api")
        if api == "responses" and is_response and "responses" not in request and ":" in pick.model:
            await self._check_response(served_model, pick)

        deployment_id: str = engines[pick.endpoint.candidate]["model_info"]["id"]
        renamed = _renamed(first["litellm_params"]["model"], served_model, pick)
        self._keep(call, _Attempt(pick, deployment_id, model, api, body, renamed))
        return deployment_id

    async def _check_response(self, model: str, pick: Pick) -> None:
        """A call that is matched by text is picked as a chat, but SGLang applies no adapter to a response."""
        request: PickRequest = {"responses": {"input": "?"}}
        try:
            if picks := await self._advisor.place(model, [request], [pick.endpoint.candidate], checks_model=True):
                picks.cancel()
        except BaseException:
            pick.cancel()
            raise

    async def _predict(
        self, api: str, call: Mapping[str, Any], deployment: Any, router: RouterState
    ) -> dict[str, Any] | None:
        """A dry run may download a file, so it has a deadline and threads of its own."""
        dry_run = self._dry_runs.submit(copy_context().run, predict, api, call, deployment, router.default_params)
        done, _ = await asyncio.wait([asyncio.wrap_future(dry_run)], timeout=self._advisor.timeout)
        if not done:
            dry_run.cancel()
            return None
        return done.pop().result()

    def _warn_if_never_asked(self) -> None:
        """LiteLLM asks only its first prompt caching check for a preference."""
        check = _builtin_check()
        if check and self in litellm.callbacks[litellm.callbacks.index(check) :]:
            text = "LiteLLM's `prompt_caching` chooses instead; put the plugin before it in `litellm.callbacks`"
            self._advisor.warn("prompt_caching", text)

    def _warn_of_unmarked(self, model: str, deployments: list[Any]) -> None:
        """Only where the deployments may be engines, and their operator has not decided."""
        providers = {each["litellm_params"]["model"].partition("/")[0] for each in deployments}
        is_excluded = any(each["model_info"].get("kvatlas") is False for each in deployments)
        if providers & {"hosted_vllm", "openai"} and not is_excluded:
            text = f"not all deployments of {model} are `hosted_vllm/` with an `api_base`"
            self._advisor.warn(f"kinds of {model}", f"{text}; set `kvatlas` to true or false in their `model_info`")

    def _request(self, model: str, api: str, call: Mapping[str, Any], body: Mapping[str, Any] | None) -> PickRequest:
        if body is None:
            prompt = by_text({**call, **(call.get("extra_body") or {})}, is_chat=False)
        elif time.monotonic() < self._by_text_until.get((model, api), 0):
            prompt = by_text(body, is_chat="messages" in body)
        else:
            prompt = by_tokens(body)
        session, call_id = call.get("litellm_session_id"), call.get("litellm_call_id")
        return {**prompt, "conversation": session, "request_id": call_id, "ttl": _TTL_SECONDS}

    async def _place(
        self, model: str, request: PickRequest, engines: Mapping[str, Any], router: RouterState
    ) -> Pick | None:
        """Leaves out the deployments that LiteLLM would refuse with 429. Other calls may fill one during the pick."""

        def has_room(url: str) -> bool:
            promised = list(self._unsent.values()).count(engines[url]["model_info"]["id"])
            return router.has_free_slot(engines[url], promised)

        for _ in engines:
            candidates = [url for url in engines if has_room(url)]
            picks = await self._advisor.place(model, [request], candidates, checks_model=True) if candidates else None
            if picks is None:
                return None
            if has_room(picks[0].endpoint.candidate):
                return picks[0]
            picks.cancel()
        return None

    def _keep(self, call: Mapping[str, Any], attempt: _Attempt) -> None:
        """LiteLLM tells no callback about a call that is cancelled or that its router refuses, so it is watched."""
        pick = attempt.pick

        def withdraw_if_abandoned(task: asyncio.Task[Any]) -> None:
            if task.cancelled() or pick.ticket in self._unsent:
                self._withdraw(pick)

        task = asyncio.current_task()
        assert task
        task.add_done_callback(withdraw_if_abandoned)
        task.get_loop().call_later(UNSENT_SECONDS, withdraw_if_abandoned, task)
        attempt.stop_watching = lambda: task.remove_done_callback(withdraw_if_abandoned)
        _metadata(call)[_TICKET] = pick.ticket
        self._attempts[pick.ticket] = attempt
        self._unsent[pick.ticket] = attempt.deployment_id

    def _find(self, call: Mapping[str, Any]) -> Pick | None:
        kept: _Attempt | None = self._attempts.get(str(_metadata(call).get(_TICKET)))
        return kept.pick if kept else None

    def _take(self, call: Mapping[str, Any]) -> Pick | None:
        if pick := self._find(call):
            self._forget(pick)
        return pick

    def _withdraw(self, pick: Pick) -> None:
        self._forget(pick)
        pick.cancel()

    def _forget(self, pick: Pick) -> None:
        self._unsent.pop(pick.ticket, None)
        if kept := self._attempts.pop(pick.ticket, None):
            kept.stop_watching()


def _builtin_check() -> Any:
    return next((each for each in litellm.callbacks if type(each) is PromptCachingDeploymentCheck), None)


def _renamed(deployment_model: str, served_model: str, pick: Pick) -> dict[str, str]:
    if not served_model or pick.model == served_model or not deployment_model.endswith(served_model):
        return {}
    return {deployment_model: deployment_model.removesuffix(served_model) + pick.model}


def _engines(deployments: list[Any], call: Mapping[str, Any]) -> dict[str, Any] | None:
    """The deployments that this attempt may use, by URL. None unless all of them are engines."""
    failed = {*(call.get("_excluded_deployment_ids") or ()), *(call.get("_retry_skipped_deployment_ids") or ())}
    usable = [each for each in deployments if each["model_info"]["id"] not in failed]
    if region := call.get("allowed_model_region"):
        usable = [each for each in usable if each["litellm_params"].get("region_name") == region]
    orders = {each["litellm_params"].get("order") for each in usable} - {None}
    order = call.get("_target_order", min(orders, default=None))
    engines = {}
    for each in usable:
        params = each["litellm_params"]
        if params.get("order") == order:
            # `openai/` is also how other companies' services are named, which must not join the pool.
            is_engine = each["model_info"].get("kvatlas", params["model"].startswith("hosted_vllm/"))
            if not is_engine or not params.get("api_base"):
                return None
            engines[params["api_base"]] = each
    return engines


def _obstacle(engines: Mapping[str, Any]) -> str | None:
    """A setting by which LiteLLM chooses among these deployments."""
    settings = [{**each.get("model_info", {}), **each, **each["litellm_params"]} for each in engines.values()]
    obstacles = [name for name in _MUST_BE_EQUAL if any(s.get(name) != settings[0].get(name) for s in settings)]
    obstacles += [name for name in _MUST_BE_ABSENT if any(s.get(name) for s in settings)]
    return next(iter(obstacles), None)


def _metadata(call: Mapping[str, Any]) -> Any:
    """The router's dictionary, which all hooks of a call see. Where both exist, `metadata` goes to the engine."""
    return call.get("litellm_metadata") or call.get("metadata") or {}


routing = Routing()
