"""Records the cache of the vLLM on Python's path. Arguments: the files to write, named after layouts or set-ups."""

import gc
import importlib
import sys
from dataclasses import replace
from functools import partial
from pathlib import Path

from loadtest.real_engines.releases.absent_gpu import pretend_gpu
from loadtest.real_engines.releases.layouts import PAIRED, all_layouts
from loadtest.real_engines.releases.pairs import REQUESTS, Features, all_setups
from loadtest.real_engines.releases.recordings import record_in_fork

# vLLM imports these late, which would cost each fork seconds.
COMMON_MODULES = ["vllm.model_executor.models.deepseek_v2", "vllm.v1.attention.backends.flash_attn"]


def main() -> None:
    pretend_gpu()
    from loadtest.real_engines.releases.vllm_engine import record

    for module in COMMON_MODULES:
        importlib.import_module(module)

    # Otherwise each fork's garbage collector visits, and so copies, all that was imported.
    gc.freeze()
    known = {name: (layout, Features()) for name, layout in all_layouts().items()}
    for name, setup in all_setups("vllm").items():
        known[name] = (replace(PAIRED[setup.layout], requests=REQUESTS), setup.features)

    for file in map(Path, sys.argv[1:]):
        name = file.name.removesuffix(".jsonl.gz")
        record_in_fork(name, partial(record, name, *known[name], file))


if __name__ == "__main__":
    main()
