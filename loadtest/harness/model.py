"""Copies of the model in caches of the hub's form, where they are found by name, narrower models, and adapters."""

import json
import math
import random
import shutil
import struct
from array import array
from collections.abc import Mapping
from pathlib import Path

from loadtest.harness.install import MODEL_FILES, REPOSITORY, Installation

MODEL = "live/smol"
ALIAS = "second-name"
ADAPTER = "adapter"
VISION_MODEL = "vision"
COMMIT = "0" * 40
# With this class engines follow tokenizer.json, as they do for Qwen3 and Llama 3. With the published one they do not.
PLAIN_TOKENIZER = {"tokenizer_class": "PreTrainedTokenizerFast"}
# The fields of config.json that give the model two narrow layers.
NARROW: dict[str, int] = {
    "num_hidden_layers": 2,
    "hidden_size": 32,
    "intermediate_size": 64,
    "num_attention_heads": 1,
    "num_key_value_heads": 1,
    "tie_word_embeddings": False,
}
WEIGHTS_FILE = "model.safetensors"
ADAPTER_FILE = "adapter_model.safetensors"
ADAPTER_RANK = 8
# In the first layer, so that an adapter changes the KV cache of the later ones.
ADAPTED_MODULE = "model.layers.0.self_attn.o_proj"
# Large enough that the output of a narrow model depends on the whole prompt.
DRAWN_DEVIATION = 0.25

VISION_TEMPLATE = """
{%- for message in messages %}<|im_start|>{{ message.role }}{{ '\\n' }}
    {%- if message.content is string %}{{ message.content }}
    {%- elif message.content %}
        {%- for part in message.content %}
            {%- if part.type == 'text' %}{{ part.text }}{% else %}<|vision_start|><|image_pad|><|vision_end|>{% endif %}
        {%- endfor %}
    {%- endif %}
    {%- if loop.first and tools %}<tools>{{ tools | tojson }}</tools>{% endif %}
    {%- for call in message.tool_calls or [] %}
        {{- '<tool_call>' + call.function.name }} {{ call.function.arguments | tojson }}</tool_call>
    {%- endfor %}<|im_end|>{{ '\\n' }}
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
    installation: Installation,
    name: str,
    template: str,
    *,
    published_class: bool = False,
    is_narrow: bool = False,
    weights: Path | None = None,
) -> Path:
    """Returns a value for HF_HOME under which MODEL has this chat template. `weights` is another model's folder."""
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
            (snapshot / file).hardlink_to((weights or installation.weights) / file)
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


def drawn_model(installation: Installation, name: str) -> Path:
    """Returns the folder of a narrow model whose weights are in a file. Each name has other weights."""
    folder = narrow_model(installation, name)
    config = json.loads((folder / "config.json").read_text())
    width, inner, words = config["hidden_size"], config["intermediate_size"], config["vocab_size"]

    shapes = {"model.embed_tokens": [words, width], "model.norm": [width], "lm_head": [words, width]}
    layer = {
        **{f"self_attn.{letter}_proj": [width, width] for letter in "qkvo"},
        **{"mlp.gate_proj": [inner, width], "mlp.up_proj": [inner, width], "mlp.down_proj": [width, inner]},
        **{"input_layernorm": [width], "post_attention_layernorm": [width]},
    }
    for number in range(config["num_hidden_layers"]):
        shapes |= {f"model.layers.{number}.{module}": shape for module, shape in layer.items()}

    if not (folder / WEIGHTS_FILE).exists():
        draw_weights(folder / WEIGHTS_FILE, shapes, DRAWN_DEVIATION)
    return folder


def drawn_adapter(installation: Installation, name: str) -> Path:
    """Returns the folder of a LoRA adapter for a narrow model. Each name has other weights."""
    return adapter(installation.root / "adapters" / name, NARROW["hidden_size"], DRAWN_DEVIATION)


def random_adapter(installation: Installation) -> Path:
    """Returns the folder of a LoRA adapter that changes the real model a little."""
    width = json.loads((installation.weights / "config.json").read_text())["hidden_size"]
    return adapter(installation.root / ADAPTER, width, deviation=0.01)


def adapter(folder: Path, width: int, deviation: float) -> Path:
    folder.mkdir(parents=True, exist_ok=True)
    targets = [ADAPTED_MODULE.rpartition(".")[2]]
    config = {"peft_type": "LORA", "r": ADAPTER_RANK, "lora_alpha": ADAPTER_RANK, "target_modules": targets}
    (folder / "adapter_config.json").write_text(json.dumps(config))

    module = f"base_model.model.{ADAPTED_MODULE}"
    shapes = {f"{module}.lora_A": [ADAPTER_RANK, width], f"{module}.lora_B": [width, ADAPTER_RANK]}
    draw_weights(folder / ADAPTER_FILE, shapes, deviation)
    return folder


def draw_weights(file: Path, shapes: Mapping[str, list[int]], deviation: float) -> None:
    """Writes a safetensors file with a weight for each module. The folder's name is the seed."""
    numbers = random.Random(file.parent.name)
    tensors, data = {}, b""
    for module, shape in shapes.items():
        # A vector is the scale of a norm.
        mean = 1 if len(shape) == 1 else 0
        values = array("f", (numbers.gauss(mean, deviation) for _ in range(math.prod(shape)))).tobytes()
        offsets = [len(data), len(data) + len(values)]
        tensors[f"{module}.weight"] = {"dtype": "F32", "shape": shape, "data_offsets": offsets}
        data += values

    header = json.dumps(tensors).encode()
    header += b" " * (-len(header) % 8)
    unfinished = file.with_suffix(".unfinished")
    unfinished.write_bytes(struct.pack("<Q", len(header)) + header + data)
    unfinished.replace(file)
