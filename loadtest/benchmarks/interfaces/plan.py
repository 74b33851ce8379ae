"""The cells of a run, and its settings."""

from dataclasses import dataclass
from itertools import product
from pathlib import Path
from typing import Literal

INTERFACES = ["grpc", "stream", "http", "pick", "gateway", "ext-proc", "python", "go", "llm-d"]
# The others also choose an engine.
SCORE_INTERFACES = ["grpc", "stream", "http", "python", "go"]
MODELS = ["qwen3", "gpt-oss", "gemma4", "deepseek-v3"]
TURNS = ["new", "next"]
ALTERNATIVES = ["empty", "dynamo", "vllm"]


@dataclass(frozen=True)
class Input:
    kind: Literal["ids", "chat", "agent", "pictures"]
    # In messages for an agent, in pictures for a chat with pictures, and otherwise in tokens.
    size: int
    # So many prompts are drawn for each turn. A slow server gets fewer.
    calls_max: int


INPUTS = {
    "ids-1k": Input("ids", 1000, 300),
    "ids-32k": Input("ids", 32_000, 30),
    "ids-200k": Input("ids", 200_000, 8),
    "chat-1k": Input("chat", 1000, 300),
    "chat-32k": Input("chat", 32_000, 30),
    "chat-200k": Input("chat", 200_000, 8),
    "agent-100": Input("agent", 100, 30),
    "agent-1500": Input("agent", 1500, 8),
    "pictures-8": Input("pictures", 8, 16),
}


@dataclass(frozen=True)
class Cell:
    model: str
    interface: str
    input: str
    turn: str

    @property
    def rival(self) -> str | None:
        """vLLM renders pictures only with a model's own processor, which none of the models here has."""
        return {"ids": "dynamo", "chat": "vllm", "agent": "vllm"}.get(INPUTS[self.input].kind)


@dataclass(frozen=True)
class Settings:
    # `kvatlas`, and perhaps `baseline`.
    programs: dict[str, Path]
    without: list[str]
    seed: int
    seconds: float
    calls_min: int
    engines: int
    # For logs and configuration files.
    folder: Path


def cells(
    interfaces: list[str], models: list[str], inputs: list[str], turns: list[str], crosses_all: bool
) -> list[Cell]:
    """Unless `crosses_all` is set, the further models get only chats without pictures, and only over gRPC."""
    crossed = [Cell(*names) for names in product(models, interfaces, inputs, turns)]
    return [
        cell
        for cell in crossed
        if crosses_all or cell.model == MODELS[0] or (cell.interface == "grpc" and cell.rival == "vllm")
    ]
