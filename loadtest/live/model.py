"""Copies of the model in caches of the hub's form, where engines and KVAtlas find them by name, and an adapter."""

import json
import random
import struct
from pathlib import Path

from install import MODEL_FILES, REPOSITORY, Installation

MODEL = "live/smol"
ALIAS = "second-name"
ADAPTER = "adapter"
COMMIT = "0" * 40


def template_with_tools() -> str:
    """Qwen3's. The model's own template leaves tools out."""
    config = json.loads((REPOSITORY / "testdata/vllm/prompts/qwen3/tokenizer_config.json").read_text())
    return str(config["chat_template"])


def hub_home(installation: Installation, name: str, template: str) -> Path:
    """Returns a value for HF_HOME under which MODEL has this chat template."""
    home = installation.root / "homes" / name
    repository = home / "hub" / f"models--{MODEL.replace('/', '--')}"
    snapshot = repository / "snapshots" / COMMIT
    snapshot.mkdir(parents=True, exist_ok=True)
    (repository / "refs").mkdir(exist_ok=True)
    (repository / "refs/main").write_text(COMMIT)
    for file in MODEL_FILES:
        if file == "tokenizer_config.json":
            config = json.loads((installation.weights / file).read_text())
            (snapshot / file).write_text(json.dumps(config | {"chat_template": template}))
        elif not (snapshot / file).exists():
            (snapshot / file).hardlink_to(installation.weights / file)
    return home


def random_adapter(installation: Installation) -> Path:
    """Returns the folder of a LoRA adapter with random weights for one projection."""
    folder, rank = installation.root / ADAPTER, 8
    folder.mkdir(exist_ok=True)
    config = {"peft_type": "LORA", "r": rank, "lora_alpha": rank, "target_modules": ["q_proj"]}
    (folder / "adapter_config.json").write_text(json.dumps(config))
    width = json.loads((installation.weights / "config.json").read_text())["hidden_size"]
    numbers, size = random.Random(1), 4 * rank * width
    tensors = {
        f"base_model.model.model.layers.0.self_attn.q_proj.lora_{name}.weight": {
            "dtype": "F32",
            "shape": shape,
            "data_offsets": [start, start + size],
        }
        for name, shape, start in [("A", [rank, width], 0), ("B", [width, rank], size)]
    }
    header = json.dumps(tensors).encode()
    header += b" " * (-len(header) % 8)
    data = b"".join(struct.pack("<f", numbers.gauss(0, 0.01)) for _ in range(2 * rank * width))
    (folder / "adapter_model.safetensors").write_bytes(struct.pack("<Q", len(header)) + header + data)
    return folder
