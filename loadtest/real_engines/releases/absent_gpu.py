"""Lets vLLM configure itself and build models as it does on an H100, on a machine without a GPU.

Block sizes depend on the attention backend, and the newest models have no code for processors. So vLLM's platform for
processors would plan other layouts than those of a fleet. No kernel is ever run.
"""

import os
import sys
from collections.abc import Sequence
from contextlib import nullcontext
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from types import ModuleType, SimpleNamespace
from unittest.mock import MagicMock

import torch

from loadtest.real_engines.releases.vllm_server import inspect_models_in_process

COMPILED_KERNELS = """_C _C_stable_libtorch _moe_C _moe_C_stable_libtorch _flashmla_C _flashmla_extension_C _flashkda_C
    _deepselect_C vllm_flash_attn._vllm_fa2_C vllm_flash_attn._vllm_fa3_C""".split()
KERNEL_COMPILERS = ("cutlass", "quack")
H100 = SimpleNamespace(
    name="NVIDIA H100 80GB HBM3", major=9, minor=0, total_memory=80 << 30, multi_processor_count=132, is_integrated=0
)


def pretend_gpu() -> None:
    """Must be called before anything else of vLLM is imported."""
    for name in COMPILED_KERNELS:
        sys.modules[f"vllm.{name}"] = ModuleType(name)
    sys.meta_path.append(MockCompilers())
    torch.ops._C = MagicMock()
    torch.ops._flashkda_C = SimpleNamespace(get_workspace_size=lambda *_: 1)
    torch.library.register_fake = lambda *_, **__: lambda function: function

    torch.cuda.Stream = torch.cuda.Event = MagicMock
    torch.accelerator.device_index = nullcontext
    torch.cuda.get_device_properties = lambda *_: H100
    torch.cuda.current_device = torch.accelerator.current_device_index = lambda: 0
    # With this, vLLM imports Triton although Triton finds no driver.
    os.environ["CUDA_VISIBLE_DEVICES"] = ""

    import vllm.platforms
    from vllm.platforms.cuda import NonNvmlCudaPlatform

    vllm.platforms._current_platform = NonNvmlCudaPlatform()
    inspect_models_in_process()


class MockCompilers(MetaPathFinder, Loader):
    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        return ModuleSpec(name, self, is_package=True) if name.partition(".")[0] in KERNEL_COMPILERS else None

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        return MagicMock()

    def exec_module(self, module: ModuleType) -> None:
        pass
