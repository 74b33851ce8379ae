"""vLLM's own render routes as a server, which needs no weights. Takes the flags of `vllm serve`, with `--model`."""

import os
import runpy


def use_processor() -> None:
    """Must be called before anything else of vLLM is imported."""
    os.environ["VLLM_TARGET_DEVICE"] = "cpu"
    from vllm.platforms import current_platform

    # The check needs the kernels of vLLM's build for processors.
    current_platform.check_and_update_config = lambda _: None
    inspect_models_in_process()


def inspect_models_in_process() -> None:
    """vLLM would start a process for each architecture, which is slow and lacks our changes to the platform."""
    from vllm.model_executor.models import registry

    registry._run_in_subprocess = lambda inspect: inspect()


if __name__ == "__main__":
    use_processor()
    runpy.run_module("vllm.entrypoints.launchers.render.entry", run_name="__main__")
