"""A vLLM with the model q behind OpenSSL: tls_engine.py MODE CERTIFICATE KEY. Prints its address.

Its address is in no test certificate. The certificate is read again for each connection. MODE says what
becomes of plain HTTP: `closed` as in uvicorn, `400` as in Go and nginx, or `plain`, which serves nothing else.
"""

import contextlib
import json
import socket
import ssl
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

MODE, CERTIFICATE, KEY = sys.argv[1:]
HOST = "127.0.0.2"
HANDSHAKE = b"\x16"
METRICS = "vllm:num_requests_waiting 0\nvllm:num_requests_running 0\nvllm:kv_cache_usage_perc 0.5\n"
ANSWER = {"version": "0.36.0", "data": [{"id": "q", "owned_by": "vllm"}], "token_ids": [1, 2, 3]}


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        body = METRICS if self.path == "/metrics" else json.dumps(ANSWER)
        self.wfile.write(f"HTTP/1.1 200 OK\r\ncontent-length: {len(body)}\r\n\r\n{body}".encode())

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["content-length"]))
        self.do_GET()


class Server(ThreadingHTTPServer):
    def finish_request(self, request: Any, client_address: Any) -> None:
        with contextlib.suppress(OSError):
            is_tls = request.recv(1, socket.MSG_PEEK) == HANDSHAKE
            if (MODE, is_tls) in (("400", False), ("plain", True)):
                request.recv(65536)
                request.sendall(b"HTTP/1.0 400 Bad Request\r\n\r\n")
                return

            if MODE != "plain":
                context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
                context.load_cert_chain(CERTIFICATE, KEY)
                request = context.wrap_socket(request, server_side=True)
            with request:
                Handler(request, client_address, self)


server = Server((HOST, 0), Handler)
print(f"{HOST}:{server.server_port}", flush=True)
server.serve_forever()
