"""Records prompts with the render routes of the vLLM on Python's path. Arguments: the files to write."""

import asyncio
import gc
import json
import sys
from argparse import Namespace
from functools import partial
from pathlib import Path

import httpx

from loadtest.real_engines.releases.recordings import Json, record_in_fork, write_lines
from loadtest.real_engines.releases.templates import Vocabulary, describe_harmony, model_folder, read_json, requests_for
from loadtest.real_engines.releases.vllm_server import use_processor

use_processor()

from vllm.entrypoints.common.cli_args import make_arg_parser  # noqa: E402
from vllm.entrypoints.launchers.render import entry  # noqa: E402
from vllm.utils.argparse_utils import FlexibleArgumentParser  # noqa: E402

PARSER = make_arg_parser(FlexibleArgumentParser())


def main() -> None:
    gc.freeze()
    for file in map(Path, sys.argv[1:]):
        record_in_fork(file.stem, partial(record, file))


def record(file: Path) -> None:
    model = model_folder(file)
    is_harmony = read_json(model / "config.json")["model_type"] == "gpt_oss"
    flags = [f"--model={model}", f"--served-model-name={model.name}", "--enable-auto-tool-choice"]
    flags += ["--tool-call-parser", "openai" if is_harmony else "hermes"]
    rendered = asyncio.run(render(PARSER.parse_args(flags), model.name))

    describe = describe_harmony if is_harmony else Vocabulary(model).describe
    write_lines(file, (request | describe(ids) for request, ids in rendered))


async def render(arguments: Namespace, model: str) -> list[tuple[Json, list[int]]]:
    """The requests that vLLM accepts, with their token ids."""
    model_config = entry.AsyncEngineArgs.from_cli_args(arguments).create_model_config()
    app = entry.build_app(arguments, ("render",))
    await entry.init_render_app_state(entry.VllmConfig(model_config=model_config), app.state, arguments)

    rendered = []
    transport = httpx.ASGITransport(app, raise_app_exceptions=False)
    async with httpx.AsyncClient(transport=transport, base_url="http://127.0.0.1") as client:
        for request in requests_for(model):
            # httpx would refuse to write NaN.
            body, headers = json.dumps(request["body"]), {"content-type": "application/json"}
            answer = await client.post(request["path"] + "/render", content=body, headers=headers)
            if answer.is_success:
                rendered.append((request, answer.json()["token_ids"]))
            else:
                print(f"{model} refuses {request['case']}: {answer.text[:300]}", file=sys.stderr)
    return rendered


if __name__ == "__main__":
    main()
