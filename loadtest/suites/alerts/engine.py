"""An HTTP server that answers like vLLM, and fails as a scenario tells it to."""

import json
import threading
from contextlib import suppress
from enum import Enum, auto
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

MODEL = "m"


class Behaviour(Enum):
    WORKS = auto()
    # Its health check and its metrics answer, and requests wait without a token.
    STALLS = auto()
    ANSWERS_500 = auto()
    # Its metrics report a full KV cache, so flow control sends it nothing.
    IS_SATURATED = auto()


class Engine(ThreadingHTTPServer):
    request_queue_size = 256

    def __init__(self, handler: type[Handler] | None = None) -> None:
        super().__init__(("127.0.0.1", 0), handler or Handler)
        self.address = f"127.0.0.1:{self.server_port}"
        self.behaviour = Behaviour.WORKS
        self.requests = 0
        self.stopped = threading.Event()
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def stop(self) -> None:
        self.stopped.set()
        self.shutdown()
        self.server_close()

    def metrics(self) -> str:
        waiting = int(self.behaviour is Behaviour.STALLS)
        kv_usage = int(self.behaviour is Behaviour.IS_SATURATED)
        return (
            f"vllm:num_requests_waiting {waiting}\nvllm:num_requests_running 0\nvllm:kv_cache_usage_perc {kv_usage}\n"
        )


class Handler(BaseHTTPRequestHandler):
    server: Engine

    def do_GET(self) -> None:
        if self.path == "/metrics":
            self.answer(200, "text/plain", self.server.metrics())
        elif self.path == "/v1/models":
            self.answer(200, "application/json", json.dumps({"data": [{"id": MODEL, "owned_by": "vllm"}]}))
        else:
            self.answer(200 if self.path == "/health" else 404, "text/plain", "")

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers.get("content-length", 0)))
        self.server.requests += 1

        if self.server.behaviour is Behaviour.STALLS:
            self.server.stopped.wait()
        elif self.server.behaviour is Behaviour.ANSWERS_500:
            self.answer(500, "application/json", json.dumps({"error": {"message": "the engine core has failed"}}))
        else:
            chunk = {"choices": [{"delta": {"content": "Hi"}}], "usage": {"prompt_tokens": 9, "completion_tokens": 1}}
            self.answer(200, "text/event-stream", f"data: {json.dumps(chunk)}\n\ndata: [DONE]\n\n")

    def answer(self, status: int, content_type: str, body: str) -> None:
        # A gateway that has stopped does not read its answer.
        with suppress(ConnectionError):
            self.send_response(status)
            self.send_header("content-type", content_type)
            self.send_header("content-length", str(len(body)))
            self.end_headers()
            self.wfile.write(body.encode())

    def log_message(self, format: str, *arguments: object) -> None:
        """The gateways' logs have every request."""


class KeepAliveHandler(Handler):
    """For high rates. Its connections outlive `Engine.stop`."""

    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def handle(self) -> None:
        with suppress(ConnectionError):
            super().handle()
