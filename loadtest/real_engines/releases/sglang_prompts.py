"""Records prompts with the request handlers of the SGLang on Python's path. Arguments: the files to write."""

import asyncio
import gc
import json
import sys
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NoReturn

from fastapi import Request
from pydantic import ValidationError
from sglang.srt import runtime_context
from sglang.srt.entrypoints.anthropic.protocol import AnthropicMessagesRequest
from sglang.srt.entrypoints.anthropic.serving import AnthropicServing
from sglang.srt.entrypoints.http_server import ORJSONRequest
from sglang.srt.entrypoints.openai.protocol import ChatCompletionRequest, ResponsesRequest
from sglang.srt.entrypoints.openai.serving_chat import OpenAIServingChat
from sglang.srt.entrypoints.openai.serving_responses import OpenAIServingResponses
from sglang.srt.parser.template_manager import TemplateManager
from transformers import PreTrainedConfig, PreTrainedTokenizerFast

from loadtest.real_engines.releases.recordings import Json, record_in_fork, write_lines
from loadtest.real_engines.releases.templates import Vocabulary, describe_harmony, model_folder, read_json, requests_for

# For other models, the parsers are those that SGLang suggests for their templates.
NAMED_PARSERS = {
    "inputs": {"reasoning_parser": "qwen3"},
    "qwen3_8": {"reasoning_parser": "qwen3", "tool_call_parser": "qwen3_coder"},
}


class Rendered(BaseException):
    """Carries a prompt past the handlers, which would turn an `Exception` into an answer."""

    def __init__(self, token_ids: list[int]) -> None:
        self.token_ids = token_ids


class TokenizerManager:
    """Stands for the part of SGLang to which the handlers pass a rendered request."""

    processor = None
    mm_processor = None
    server_args = None
    num_reserved_tokens = 0
    request_logger = SimpleNamespace(log_requests=False)

    def __init__(self, model: Path) -> None:
        config = PreTrainedConfig(**read_json(model / "config.json"))
        self.tokenizer = PreTrainedTokenizerFast.from_pretrained(model)
        self.model_path = str(model)
        self.served_model_name = model.name
        self.max_req_len = config.max_position_embeddings
        self.model_config = SimpleNamespace(
            hf_config=config,
            hf_text_config=config,
            is_multimodal=False,
            context_len=self.max_req_len,
            vocab_size=config.vocab_size,
            get_default_sampling_params=dict,
        )
        self.parsers: dict[str, str | None] = {}

    def config_value(self, name: str) -> str | None:
        return self.parsers.get(name)

    def generate_request(self, request: Any, *_: object, **__: object) -> NoReturn:
        raise Rendered(list(request.input_ids or self.tokenizer.encode(request.text)))


def main() -> None:
    gc.freeze()
    with runtime_context._CONTEXT.override_server_args():
        for file in map(Path, sys.argv[1:]):
            record_in_fork(file.stem, partial(record, file))


def record(file: Path) -> None:
    write_lines(file, asyncio.run(render(model_folder(file))))


async def render(model: Path) -> list[Json]:
    """The requests that SGLang accepts, with their prompts."""
    manager = TokenizerManager(model)
    templates = TemplateManager()
    templates.load_chat_template(manager, None, str(model))
    manager.parsers = {
        "reasoning_parser": templates.suggested_reasoning_parser,
        "tool_call_parser": templates.suggested_tool_call_parser,
    }
    print(f"{model.name} suggests {manager.parsers}", file=sys.stderr)
    manager.parsers |= NAMED_PARSERS.get(model.name, {})

    chat = OpenAIServingChat(manager, templates)
    responses = OpenAIServingResponses(manager, templates)
    describe = Vocabulary(model).describe
    routes = {
        "/v1/chat/completions": (ChatCompletionRequest, chat.handle_request),
        "/v1/messages": (AnthropicMessagesRequest, AnthropicServing(chat).handle_messages),
        "/v1/responses": (ResponsesRequest, responses.create_responses),
    }

    lines = []
    for request in requests_for(model.name):
        parse, handle = routes[request["path"]]
        is_harmony = responses.use_harmony and parse is ResponsesRequest
        body = {key: value for key, value in request["body"].items() if not key.startswith("stream")}
        try:
            body = await parsed_by_server(body)
            refusal = await handle(parse(**body), Request({"type": "http", "headers": [], "path": request["path"]}))
            print(f"{model.name} refuses {request['case']}: {refusal.body[:300]}", file=sys.stderr)
        except json.JSONDecodeError as error:
            print(f"{model.name} refuses {request['case']}: {error}", file=sys.stderr)
        except ValidationError as error:
            print(f"{model.name} refuses {request['case']}: {error.errors()[0]['msg']}", file=sys.stderr)
        except Rendered as prompt:
            lines.append(request | (describe_harmony if is_harmony else describe)(prompt.token_ids))
    return lines


async def parsed_by_server(body: Json) -> Any:
    """Releases differ in what they make of NaN, and of integers beyond 64 bits."""

    async def receive() -> Json:
        return {"type": "http.request", "body": json.dumps(body).encode()}

    return await ORJSONRequest({"type": "http"}, receive).json()


if __name__ == "__main__":
    main()
