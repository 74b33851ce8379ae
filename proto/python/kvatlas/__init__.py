"""Where shall this request go, and which LLM engine already holds how much of its prompt?

    import kvatlas
    atlas = kvatlas.Client("http://127.0.0.1:8090")
    with atlas.pick("Qwen/Qwen3-32B", text="Hi, how are you?") as pick:
        print(pick.url)

The client uses the HTTP interface, so it needs nothing but Python. gRPC would install
`grpcio` and `protobuf`, whose version must fit the generated code and everything else in the
environment; vLLM and SGLang bring their own. `docs/reference/api/python.md` describes the client
and the plugins `kvatlas.litellm`, `kvatlas.ray` and `kvatlas.verl`.
"""

from pkgutil import extend_path

from ._asynchronous import AsyncClient
from ._client import Client
from ._errors import Error
from ._picks import Pick, PickedEndpoint, Picks
from ._reports import RouteReport
from ._types import Endpoint, EndpointScore, NoTokens, PeerEngines, PeerStanding, PickRequest, Request, Route, Scores

__all__ = [
    "AsyncClient",
    "Client",
    "Endpoint",
    "EndpointScore",
    "Error",
    "NoTokens",
    "PeerEngines",
    "PeerStanding",
    "Pick",
    "PickRequest",
    "PickedEndpoint",
    "Picks",
    "Request",
    "Route",
    "RouteReport",
    "Scores",
]

# Code generated from `proto/kvatlas/v1` is imported as `kvatlas.v1` from wherever it lies.
__path__ = extend_path(__path__, __name__)
