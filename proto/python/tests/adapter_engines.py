"""Engines that read an adapter's name as vLLM 0.36 and SGLang 1.0.1 do. An answer's text names its weights."""

from __future__ import annotations

import json
import threading
import unittest
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from fleet import MODEL, Atlas, call, wait_for

ADAPTER = "sql"
QUALIFIED = f"{MODEL}:{ADAPTER}"


class AdapterEngine(ThreadingHTTPServer):
    """`kind` is `vllm` or `sglang`. The engine stops with the test."""

    def __init__(self, test: unittest.TestCase, kind: str) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.kind = kind
        self.address = f"127.0.0.1:{self.server_port}"
        self.is_failing = False
        self.requested_models: list[str] = []

        threading.Thread(target=self.serve_forever, daemon=True).start()
        test.addCleanup(self.server_close)
        test.addCleanup(self.shutdown)

    def weights(self, path: str, model: str) -> str | None:
        """None if the engine refuses the name."""
        if self.kind == "vllm":
            return model if model in (MODEL, ADAPTER) else None
        adapter = model.partition(":")[2]
        if not adapter or path == "/v1/responses":
            return MODEL
        return adapter if adapter == ADAPTER else None

    def pages(self) -> dict[str, object]:
        models = [{"id": MODEL, "root": MODEL}, {"id": ADAPTER, "root": "/adapters/sql", "parent": MODEL}]
        common = {"/health": "", "/v1/models": {"data": [{**each, "owned_by": self.kind} for each in models]}}
        if self.kind == "vllm":
            metrics = "vllm:num_requests_waiting 0\nvllm:num_requests_running 0\nvllm:kv_cache_usage_perc 0\n"
            return {**common, "/metrics": metrics, "/version": {"version": "0.36.0"}}

        metrics = "sglang:num_queue_reqs 0\nsglang:num_running_reqs 0\nsglang:token_usage 0\n"
        about = {"version": "1.0.1", "model_path": MODEL, "served_model_name": MODEL, "enable_lora": True}
        return {**common, "/metrics": metrics, "/ready": "", "/model_info": about, "/server_info": about}


class Handler(BaseHTTPRequestHandler):
    server: AdapterEngine

    def handle(self) -> None:
        with suppress(ConnectionError):  # KVAtlas has ended, or has given up on a slow probe.
            super().handle()

    def do_GET(self) -> None:
        page = self.server.pages().get(self.path.partition("?")[0])
        self.answer(404 if page is None else 200, page)

    def do_POST(self) -> None:
        body = json.loads(self.rfile.read(int(self.headers["content-length"])))
        path = self.path.partition("?")[0]
        if path not in ("/v1/chat/completions", "/v1/completions", "/v1/messages", "/v1/responses"):
            return self.answer(404, {"detail": "Not Found"})

        model = body["model"]
        self.server.requested_models.append(model)
        weights = self.server.weights(path, model)
        if self.server.is_failing:
            return self.answer(500, {"error": {"message": "The engine has failed."}})
        if weights is None:
            return self.answer(404, {"error": {"message": f"The model `{model}` does not exist."}})

        answer = {"id": "a", "model": model, **generated(path, f"weights of {weights}", bool(body.get("stream")))}
        if body.get("stream"):
            return self.answer(200, f"data: {json.dumps(answer)}\n\ndata: [DONE]\n\n", "text/event-stream")
        return self.answer(200, answer)

    def answer(self, status: int, body: object, text_type: str = "text/plain") -> None:
        content = (body if isinstance(body, str) else json.dumps(body)).encode()
        self.send_response(status)
        self.send_header("content-type", text_type if isinstance(body, str) else "application/json")
        self.send_header("content-length", str(len(content)))
        self.end_headers()
        self.wfile.write(content)

    def log_message(self, *_: Any, **__: Any) -> None:
        """Tests read `requested_models` instead."""


def generated(path: str, text: str, is_streamed: bool) -> dict[str, Any]:
    """An answer's own fields. Only chats and completions can be streamed, in one chunk."""
    counts = {"input_tokens": 1, "output_tokens": 1, "total_tokens": 2}
    message = {"type": "message", "role": "assistant"}
    if path == "/v1/messages":
        return {**message, "content": [{"type": "text", "text": text}], "stop_reason": "end_turn", "usage": counts}
    if path == "/v1/responses":
        content = [{"type": "output_text", "text": text, "annotations": []}]
        output = [{**message, "id": "m", "status": "completed", "content": content}]
        return {"object": "response", "created_at": 1, "status": "completed", "output": output, "usage": counts}

    choice: dict[str, Any] = {"index": 0, "finish_reason": "stop"}
    if path == "/v1/completions":
        choice["text"] = text
    else:
        choice["delta" if is_streamed else "message"] = {"role": "assistant", "content": text}
    usage = {"prompt_tokens": 1, "completion_tokens": 1, "total_tokens": 2}
    return {"created": 1, "choices": [choice], "usage": usage}


def start_pool(test: unittest.TestCase, *kinds: str) -> tuple[list[AdapterEngine], Atlas]:
    """Returns when KVAtlas has read every engine's models."""
    engines = [AdapterEngine(test, kind) for kind in kinds]
    atlas = Atlas(test, *(engine.address for engine in engines))

    def lists_adapter() -> bool:
        return all(ADAPTER in json.dumps(each) for each in call(f"{atlas.url}/v1/pool")["endpoints"])

    wait_for("the engines' models", lists_adapter)
    return engines, atlas
