"""Copies of the model in caches of the hub's form, where they are found by name, narrower models, and an adapter."""

import json
import random
import shutil
import struct
from collections.abc import Mapping
from pathlib import Path

from install import MODEL_FILES, REPOSITORY, Installation

MODEL = "live/smol"
ALIAS = "second-name"
ADAPTER = "adapter"
VISION_MODEL = "vision"
COMMIT = "0" * 40
# With this class engines follow tokenizer.json, as they do for Qwen3 and Llama 3. With the published one they do not.
PLAIN_TOKENIZER = {"tokenizer_class": "PreTrainedTokenizerFast"}
# The fields of config.json that give the model two narrow layers.
NARROW = {
    "num_hidden_layers": 2,
    "hidden_size": 32,
    "intermediate_size": 64,
    "num_attention_heads": 1,
    "num_key_value_heads": 1,
    "tie_word_embeddings": False,
}

VISION_TEMPLATE = """
{%- for message in messages %}<|im_start|>{{ message.role }}{{ '\\n' }}
    {%- if message.content is string %}{{ message.content }}
    {%- else %}
        {%- for part in message.content %}
            {%- if part.type == 'text' %}{{ part.text }}{% else %}<|vision_start|><|image_pad|><|vision_end|>{% endif %}
        {%- endfor %}
    {%- endif %}<|im_end|>{{ '\\n' }}
{%- endfor %}
{%- if add_generation_prompt %}<|im_start|>assistant{{ '\\n' }}{% endif %}"""
# Qwen2-VL's tokens, by their fields in config.json.
VISION_TOKENS = {
    "vision_start_token_id": "<|vision_start|>",
    "vision_end_token_id": "<|vision_end|>",
    "image_token_id": "<|image_pad|>",
    "video_token_id": "<|video_pad|>",
}


def template_with_tools() -> str:
    """Qwen3's. The model's own template leaves tools out."""
    config = json.loads((REPOSITORY / "testdata/vllm/prompts/qwen3/tokenizer_config.json").read_text())
    return str(config["chat_template"])


def hub_home(
    installation: Installation, name: str, template: str, *, published_class: bool = False, is_narrow: bool = False
) -> Path:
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
            if not published_class:
                config |= PLAIN_TOKENIZER
            (snapshot / file).write_text(json.dumps(config | {"chat_template": template}))
        elif file == "config.json" and is_narrow:
            (snapshot / file).write_text(json.dumps(json.loads((installation.weights / file).read_text()) | NARROW))
        elif not (snapshot / file).exists():
            (snapshot / file).hardlink_to(installation.weights / file)
    return home


def narrow_model(installation: Installation, name: str, config: Mapping[str, object] = {}) -> Path:
    """Returns the folder of a model with two narrow layers and a real tokenizer. The engine draws its weights.

    `config` replaces further fields of the model's config.json.
    """
    folder = Path(installation.root, "models", name)
    folder.mkdir(parents=True, exist_ok=True)
    for file in ("tokenizer.json", "special_tokens_map.json"):
        shutil.copyfile(installation.weights / file, folder / file)

    changes: dict[str, dict[str, object]] = {
        "config.json": {**NARROW, **config},
        "generation_config.json": {"temperature": 0},
        "tokenizer_config.json": {**PLAIN_TOKENIZER, "chat_template": template_with_tools()},
    }
    for file, changed in changes.items():
        (folder / file).write_text(json.dumps(json.loads((installation.weights / file).read_text()) | changed))
    return folder


def vision_model(installation: Installation) -> Path:
    """Returns the folder of a narrow Qwen2-VL. The engine draws its weights."""
    tokenizer = json.loads((installation.weights / "tokenizer.json").read_text())
    first_id = len(tokenizer["model"]["vocab"])
    ids = {field: first_id + number for number, field in enumerate(VISION_TOKENS)}
    for field, content in VISION_TOKENS.items():
        tokenizer["added_tokens"].append(tokenizer["added_tokens"][0] | {"id": ids[field], "content": content})

    config = {
        "architectures": ["Qwen2VLForConditionalGeneration"],
        "model_type": "qwen2_vl",
        "vocab_size": first_id + 64,
        "hidden_size": 64,
        "rope_scaling": {"type": "mrope", "mrope_section": [8, 12, 12]},
        "vision_config": {"depth": 1, "embed_dim": 64, "num_heads": 1, "hidden_size": 64, "in_chans": 3},
    }
    folder = narrow_model(installation, VISION_MODEL, config | ids)

    processor = {"processor_class": "Qwen2VLProcessor", "image_processor_type": "Qwen2VLImageProcessor"}
    settings = json.loads((folder / "tokenizer_config.json").read_text()) | {"chat_template": VISION_TEMPLATE}
    (folder / "preprocessor_config.json").write_text(json.dumps(processor | {"min_pixels": 3136, "max_pixels": 50176}))
    (folder / "tokenizer_config.json").write_text(json.dumps(settings))
    (folder / "tokenizer.json").write_text(json.dumps(tokenizer))
    return folder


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
