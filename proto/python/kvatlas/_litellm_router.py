"""The settings and counts of LiteLLM's router, which it does not pass to callbacks."""

from __future__ import annotations

from collections.abc import Mapping
from importlib import import_module
from typing import Any


class RouterState:
    """Of the routers that have a deployment. The proxy has one router, but a program may have several."""

    def __init__(self, deployment_id: str) -> None:
        try:
            cores = list(import_module("litellm.router_utils.global_callback_holders").live_check_owners)
            self._slots = import_module("litellm.router_rust.invoke.slots")
            self._cores = [core for core in cores if core._core_owner() and core._handle.deployment(deployment_id)]
        except (ImportError, AttributeError):
            self._cores = []

    @property
    def is_known(self) -> bool:
        return bool(self._cores)

    @property
    def default_params(self) -> Mapping[str, Any]:
        return self._cores[0]._shaping.default_litellm_params if self._cores else {}

    def is_priority_group(self, model: str) -> bool:
        return any(core._checks._is_priority_group(model) for core in self._cores)

    def has_free_slot(self, deployment: Any, promised: int) -> bool:
        """Whether `max_parallel_requests` leaves room after `promised` calls that have not taken their slots yet."""
        limits = [self._slots.max_parallel_requests_limit(core._port, deployment, {}) for core in self._cores]
        return all(limit.in_flight + promised < limit.max_parallel_requests for limit in limits if limit)
