"""SGLang's own prefix tree, with its host tier and its events, on pools that only count tokens."""

import base64
import time
from array import array
from itertools import cycle
from types import SimpleNamespace
from typing import Any
from unittest.mock import MagicMock

import msgspec
import torch
from sglang.srt.disaggregation.kv_events import KVEventBatch
from sglang.srt.lora.lora_registry import LoRARef
from sglang.srt.managers.req_types import _compute_pad_values
from sglang.srt.mem_cache import unified_radix_cache
from sglang.srt.mem_cache.base_prefix_cache import EvictParams, InsertParams, MatchPrefixParams
from sglang.srt.mem_cache.cache_init_params import CacheInitParams
from sglang.srt.mem_cache.kv.plan import TREE_TOKEN, TREE_WINDOW, TreeSlot
from sglang.srt.mem_cache.radix_cache import RadixKey

from loadtest.real_engines.releases.pairs import Features
from loadtest.real_engines.releases.workload import ADAPTERS, TOKEN_IDS, Prompt

# All in tokens.
SPAN = 96
WINDOW = 64
GPU_SIZE = 10 * SPAN
WINDOW_POOL_SIZE = GPU_SIZE // 2
HOST_SIZE = 3 * GPU_SIZE

ADAPTER_IDS = {name: LoRARef.deterministic_id(name, path) for name, path in ADAPTERS.items()}


class Engine:
    """Does with the tree what SGLang's scheduler does for one request at a time."""

    def __init__(
        self, page_size: int, has_windows: bool, features: Features, rank: int, gpu_size: int = GPU_SIZE
    ) -> None:
        slots = [TreeSlot(component="FULL", family=TREE_TOKEN)]
        if has_windows:
            slots.append(TreeSlot(component="SWA", family=TREE_WINDOW, window=WINDOW))
        allocator = MagicMock(device=torch.device("cpu"), page_size=page_size, hands_out_virtual_ids=False)
        parameters = CacheInitParams(
            disable=False,
            req_to_token_pool=None,
            token_to_kv_pool_allocator=allocator,
            page_size=page_size,
            is_eagle=features.has_draft_model,
            enable_kv_cache_events=True,
            tree_slots=tuple(slots),
        )
        for name, adapter_id in ADAPTER_IDS.items():
            request = SimpleNamespace(lora_id=adapter_id, extra_key=adapter_id)
            parameters.kv_event_lora_names.register(request, name)

        self._tree = unified_radix_cache.UnifiedRadixCache(parameters)
        storage = MagicMock(window_ids=same_indices, rehome_window=same_indices, tree_sub_pool=lambda name, **_: name)
        self._tree.kv_storage = lambda: storage
        self._has_windows = has_windows
        self._host = HostTier(self._tree, features.tier) if features.tier else None
        self._rank = rank
        self._gpu_size = gpu_size
        self._messages: list[str] = []

    def generate(self, name: str, prompt: Prompt) -> tuple[int, list[int]]:
        tokens = list(prompt.tokens)
        for identity, place in prompt.pictures():
            for at, pad_value in zip(place, cycle(_compute_pad_values(identity))):
                tokens[at] = pad_value
        reply = [TOKEN_IDS[hash((len(tokens), at)) % len(TOKEN_IDS)] for at in range(prompt.reply_length)]

        match = self._tree.match_prefix(MatchPrefixParams(key=key(prompt, tokens, limit=len(tokens) - 1)))
        cached = match.device_prefix_len
        if match.host_hit_length and self._tree.load_back(match.best_match_node):
            cached += match.host_hit_length

        # The tree gets the prompt after the prefill, and the reply at its end.
        locks = [self._insert(prompt, tokens), self._insert(prompt, tokens + reply[:-1])]
        for lock in locks:
            self._tree.dec_lock_ref(*lock)
        return cached, reply

    def take_messages(self) -> list[str]:
        messages, self._messages = self._messages, []
        return messages

    def _insert(self, prompt: Prompt, tokens: list[int]) -> tuple[Any, Any]:
        """One step of the scheduler. Returns the last node and its lock."""
        tree = self._tree
        node = tree.insert(InsertParams(key=key(prompt, tokens), value=torch.arange(len(tokens)))).last_device_node
        lock = tree.inc_lock_ref(node).to_dec_params()
        if (excess := tree.evictable_size() + tree.protected_size() - self._gpu_size) > 0:
            tree.evict(EvictParams(num_tokens=excess))
        if self._has_windows and (excess := tree.window_evictable_size("SWA") - WINDOW_POOL_SIZE) > 0:
            tree.evict(EvictParams(window_num_tokens={"SWA": excess}))
        if self._host:
            self._host.finish_transfers()

        if events := tree.take_events():
            batch = KVEventBatch(ts=time.time(), events=events, attn_dp_rank=self._rank)
            self._messages.append(base64.b64encode(msgspec.msgpack.encode(batch)).decode())
        return node, lock


class HostTier:
    """Stands in for HiCache's controller and memory pool. A copy ends in the step that begins it."""

    write_fence_stream = None

    def __init__(self, tree: Any, write_policy: str) -> None:
        self.write_policy = write_policy.replace("-", "_")
        self.ack_write_queue: list[Any] = []
        self.ack_load_queue: list[Any] = []
        self._room = HOST_SIZE
        self.mem_pool_host = MagicMock(available_size=lambda: self._room)
        self.mem_pool_host.anchor_entry.host_evict_fn = None
        self._tree = tree

        # What `init_hicache` does with a GPU.
        tree.cache_controller = tree.host_pool_group = self
        tree.components[unified_radix_cache.BASE_COMPONENT_TYPE]._full_kv_pool_host = self
        tree.tree_core.set_hicache_enabled()
        tree.write_through_threshold = 1 if self.write_policy == "write_through" else 2
        tree.is_write_back = self.write_policy == "write_back"
        tree.load_back_threshold = 10
        unified_radix_cache.owner_rows_ready = lambda *_: True

    def finish_transfers(self) -> None:
        self._tree.flush_pending_backups()
        self._tree.writing_check(finish_count=len(self.ack_write_queue))
        self._tree.loading_check(finish_count=len(self.ack_load_queue))

    def write(self, indices: torch.Tensor, node_id: int, node_ids: list[int] | None = None, **_: Any) -> torch.Tensor:
        self._room -= len(indices)
        self.ack_write_queue.append(MagicMock(node_ids=node_ids or [node_id]))
        return indices.clone()

    def load(self, host_indices: torch.Tensor, node_id: int, **_: Any) -> torch.Tensor:
        self.ack_load_queue.append(MagicMock(node_ids=[node_id]))
        return host_indices.clone()

    def free(self, indices: torch.Tensor, **_: Any) -> None:
        self._room += len(indices)

    def start_writing(self) -> None:
        pass


def same_indices(_sub_pool: str, indices: torch.Tensor, *_: torch.Tensor) -> torch.Tensor:
    return indices.clone()


def key(prompt: Prompt, tokens: list[int], limit: int | None = None) -> RadixKey:
    adapter_id = ADAPTER_IDS.get(prompt.adapter or "")
    return RadixKey(array("q", tokens), extra_key=adapter_id, cache_salt=prompt.salt, limit=limit)
