"""A FastAPI server, as vLLM and SGLang are, whose administration routes are the arguments.

Prints its port, and serves until standard input ends. An administration route answers 418 to every method.
"""

import socket
import sys
import threading

import fastapi
import uvicorn


def main() -> None:
    app = fastapi.FastAPI()
    app.get("/v1/models")(lambda: {"data": [{"id": "q"}]})
    app.post("/v1/chat/completions")(lambda: {"choices": []})
    for route in sys.argv[1:]:
        app.add_api_route(route, lambda: fastapi.Response(status_code=418), methods=["GET", "POST", "DELETE"])
    listener = socket.create_server(("127.0.0.1", 0))
    server = uvicorn.Server(uvicorn.Config(app, log_level="critical"))
    threading.Thread(target=server.run, args=([listener],), daemon=True).start()
    print(listener.getsockname()[1], flush=True)
    sys.stdin.read()


if __name__ == "__main__":
    main()
