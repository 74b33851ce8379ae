"""LiteLLM's proxy with the plugin, before two vLLMs. KVAtlas learns of the engines only from the plugin."""

import time
from functools import partial
from pathlib import Path

import yaml

from loadtest.harness.conversations import API_KEY
from loadtest.harness.front_end import CLIENTS, OPERATORS
from loadtest.harness.install import REPOSITORY, Installation
from loadtest.harness.model import MODEL
from loadtest.harness.processes import Server, ask
from loadtest.harness.traffic import SECONDS_BETWEEN_TURNS
from loadtest.real_engines.predictions.scenarios import Run, Scenario

# LiteLLM would download these tables.
TABLES = ("MODEL_COST_MAP", "ANTHROPIC_BETA_HEADERS", "AUTOROUTER_PRESETS", "BLOG_POSTS", "POLICY_TEMPLATES")
# The clients' name for the model, in the manual's file.
MODEL_NAME = "qwen"


def conversations(run: Run) -> None:
    proxy = run.front_end.start_with_scheduler(partial(proxy_server, run.engines))

    # The engines join with the first request. KVAtlas then replays their events.
    ask(CLIENTS, "/v1/completions", {"model": MODEL_NAME, "prompt": "Hi", "max_tokens": 1}, API_KEY)
    time.sleep(SECONDS_BETWEEN_TURNS)

    # LiteLLM removes this from the tools of chats and messages.
    run.traffic.schema["additionalProperties"] = False
    turns = run.traffic.send(40, models=[MODEL_NAME])
    run.expect_exact("behind LiteLLM", turns)
    run.expect_used("behind LiteLLM", turns, run.engines)
    run.expect(any(turn.has_tools and turn.is_hit for turn in turns), "no request with tools had a cache hit")
    run.violations += [line for line in proxy.log.read_text().splitlines() if "Routing without" in line]
    run.expect_no_findings("at the end")


def proxy_server(engines: list[Server], installation: Installation, folder: Path) -> Server:
    host, port = CLIENTS.split(":")
    command = [str(installation.litellm()), "--host", host, "--port", port]
    command += ["--config", str(write_configuration(folder, engines))]

    environment = {f"LITELLM_LOCAL_{table}": "True" for table in TABLES} | {
        "LITELLM_MASTER_KEY": API_KEY,
        "KVATLAS_HTTP": f"http://{OPERATORS}",
        "PYTHONPATH": str(REPOSITORY / "proto/python"),
    }
    return Server("litellm", folder, CLIENTS, "/health/liveliness", command, environment)


def write_configuration(folder: Path, engines: list[Server]) -> Path:
    """The manual's file, with these engines and their model."""
    guide = (REPOSITORY / "docs/guides/integrations/litellm.md").read_text()
    (block,) = [block for block in guide.split("```")[1::2] if "model_list:" in block]
    configuration = yaml.safe_load(block.removeprefix("yaml"))
    for deployment, engine in zip(configuration["model_list"], engines, strict=True):
        deployment["litellm_params"] |= {"model": f"hosted_vllm/{MODEL}", "api_base": f"http://{engine.address}/v1"}

    file = folder / "litellm.yaml"
    file.write_text(yaml.safe_dump(configuration))
    return file


SCENARIOS = {"vllm-litellm": Scenario(("vllm-a", "vllm-b"), conversations)}
