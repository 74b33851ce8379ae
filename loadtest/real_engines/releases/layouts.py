"""The cache layouts to record: those of models, which vLLM derives from their configurations, and drawn ones."""

from dataclasses import dataclass, field, replace
from random import Random
from typing import Literal

from loadtest.real_engines.releases.recordings import Json

RANDOM_LAYOUTS = 50


@dataclass(frozen=True)
class Layer:
    kind: Literal["full", "window", "chunked", "mamba"]
    block_size: int
    # The tokens of a window or a chunk.
    reach: int = 0
    has_inner_checkpoints: bool = False


@dataclass(frozen=True)
class Layout:
    """The model has the default configuration of `model_type` in transformers, with `changes`."""

    architecture: str = "Qwen3ForCausalLM"
    model_type: str = "qwen3"
    changes: Json = field(default_factory=dict)
    # vLLM's engine arguments.
    arguments: Json = field(default_factory=dict)
    # If there are any, they replace the model's own.
    layers: tuple[Layer, ...] = ()
    requests: int = 200


GEMMA_4 = Layout(
    "Gemma4ForCausalLM",
    "gemma4_text",
    # The heads of Gemma 4 12B.
    {
        "sliding_window": 1024,
        "num_attention_heads": 16,
        "num_key_value_heads": 8,
        "per_layer_config": {f"{layer:02}": {"head_dim": 512, "num_key_value_heads": 1} for layer in range(5, 30, 6)},
        "attention_k_eq_v": True,
    },
)
QWEN_3_5 = Layout("Qwen3_5ForCausalLM", "qwen3_5_text")

# transformers has no defaults for the following values. They are made up, with each kind of layer that the model has.
DEEPSEEK_V4_1 = Layout(
    "DeepseekV41ForCausalLM",
    "deepseek_v4",
    {
        "model_type": "deepseek_v41",
        "layer_types": None,
        "mlp_layer_types": None,
        "rope_parameters": {"rope_type": "default", "rope_theta": 1e4},
        "num_hidden_layers": 6,
        "compress_ratios": [0, 0, 2, 2, 1, 1],
        "kv_source_layer_ids": [2, 4],
        "index_source_layer_ids": [2, 4],
    },
    {"kv_cache_dtype": "fp8", "language_model_only": True, "max_num_batched_tokens": 256},
)
GLM_5_NEXT = {
    "mhc": True,
    "mla_use_nope": True,
    "indexer_rope_interleave": True,
    "topk_method": "noaux_tc",
    "scoring_func": "sigmoid",
}
KIMI_LAYERS = {
    "kda_layers": [layer for layer in range(1, 28) if layer % 4],
    "full_attn_layers": list(range(4, 28, 4)),
    "num_heads": 32,
    "head_dim": 128,
    "short_conv_kernel_size": 4,
}
MINIMAX_M3 = {"layer_types": ["full_attention"] * 3 + ["minimax_m3_sparse"] * 57}
QWEN_4 = {
    "indexer_n_heads": 4,
    "indexer_kv_heads": 1,
    "indexer_head_dim": 128,
    "output_gate_type": "sigmoid",
    "rope_parameters": {"rope_type": "default", "rope_theta": 1e7, "partial_rotary_factor": 0.25},
    "indexer_budget": 2048,
    "indexer_compress_ratio": 4,
}

MODELS = {
    "qwen3": Layout(),
    "qwen3-coder": Layout("Qwen3MoeForCausalLM", "qwen3_moe"),
    "qwen3.5": QWEN_3_5,
    "qwen3.5-match-unit": replace(QWEN_3_5, arguments={"prefix_match_unit": 16}),
    "qwen4": Layout("Qwen4ExpForCausalLM", "qwen4_exp_text", QWEN_4),
    "glm-4": Layout("Glm4MoeForCausalLM", "glm4_moe", {"head_dim": 128}),
    "glm-5": Layout("GlmMoeDsaForCausalLM", "glm_moe_dsa"),
    "glm-5-next": Layout("Glm5NextForCausalLM", "glm5_next_text", GLM_5_NEXT),
    "minimax-m2": Layout(
        "MiniMaxM2ForCausalLM", "minimax_m2", {"rotary_dim": 64, "scoring_func": "sigmoid", "use_routing_bias": True}
    ),
    "minimax-m3": Layout("MiniMaxM3SparseForCausalLM", "minimax_m3_vl_text", MINIMAX_M3),
    "deepseek-v3": Layout("DeepseekV3ForCausalLM", "deepseek_v3"),
    "deepseek-v3.2": Layout("DeepseekV32ForCausalLM", "deepseek_v32"),
    "deepseek-v4": Layout("DeepseekV4ForCausalLM", "deepseek_v4", arguments={"kv_cache_dtype": "fp8"}),
    "deepseek-v4.1": DEEPSEEK_V4_1,
    "kimi-linear": Layout(
        "KimiLinearForCausalLM", "kimi_linear", {"linear_attn_config": KIMI_LAYERS, "mla_use_nope": True}
    ),
    "gpt-oss": Layout("GptOssForCausalLM", "gpt_oss"),
    "llama-3": Layout("LlamaForCausalLM", "llama"),
    "llama-4": Layout("Llama4ForCausalLM", "llama4_text"),
    "gemma-3": Layout("Gemma3ForCausalLM", "gemma3_text", {"sliding_window": 1024}),
    "gemma-4": GEMMA_4,
    "gemma-4-blocks-of-16": replace(GEMMA_4, arguments={"block_size": 16}),
    "gemma-4-dense": replace(GEMMA_4, arguments={"prefix_cache_retention_interval": None}),
    "mistral": Layout("MistralForCausalLM", "mistral", {"sliding_window": None}),
    "mistral-windows-only": Layout("MistralForCausalLM", "mistral"),
    "nemotron-3": Layout("NemotronHForCausalLM", "nemotron_h"),
    "mamba-only": Layout("Mamba2ForCausalLM", "mamba2"),
}

BY_HAND = {
    "inner-checkpoints": Layout(layers=(Layer("mamba", 528, has_inner_checkpoints=True), Layer("full", 528))),
    "match-unit": Layout(layers=(Layer("mamba", 512), Layer("full", 512)), arguments={"prefix_match_unit": 64}),
}


def small(*layers: Layer, **arguments: object) -> Layout:
    return Layout(layers=layers, arguments=arguments, requests=60)


# Copies of these recordings are in `testdata/vllm/layouts`.
SMALL = {
    "small-windows": small(Layer("full", 32), Layer("window", 16, 40), Layer("window", 4, 8)),
    "small-windows-only": small(Layer("window", 16, 48)),
    "small-chunked": small(Layer("chunked", 16, 64), Layer("full", 16)),
    "small-mamba": small(Layer("mamba", 32), Layer("full", 32)),
    "small-match-unit": small(Layer("mamba", 32), Layer("full", 32), prefix_match_unit=8),
}


# For the set-ups of `pairs.py`.
PAIRED = {
    "full": small(Layer("full", 16)),
    "windows": small(Layer("full", 16), Layer("window", 16, 64)),
    "mamba": SMALL["small-mamba"],
}


def all_layouts() -> dict[str, Layout]:
    drawn = {f"random-{seed:02}": random_layout(Random(seed)) for seed in range(RANDOM_LAYOUTS)}
    return MODELS | BY_HAND | SMALL | drawn


def random_layout(random: Random) -> Layout:
    largest = random.choice([16, 32, 48, 64, 128, 256])
    sizes = [largest // divisor for divisor in (1, 2, 3, 4, 8) if largest % (4 * divisor) == 0]
    arguments: Json = {
        "max_num_batched_tokens": random.choice([256, 1000, 8192]),
        "async_scheduling": random.random() < 0.5,
    }
    retention_intervals = [0, 0, None]

    def window(block_size: int) -> Layer:
        return Layer("window", block_size, random.choice([8, 64, 128, 129, random.randint(2, 400)]))

    layers = [Layer("full", largest)]
    match random.choice(["windows", "windows", "windows only", "chunked", "mamba", "match unit", "mamba and window"]):
        case "windows":
            layers = [Layer("full", random.choice(sizes)) for _ in range(random.choice([1, 1, 2]))]
            layers += [window(random.choice(sizes)) for _ in range(random.randint(1, 3))]
            retention_intervals.append(2 * largest)
        case "windows only":
            layers = [window(random.choice(sizes)) for _ in range(random.randint(1, 2))]
        case "chunked":
            layers.append(Layer("chunked", largest, largest * random.randint(2, 5)))
        case "mamba":
            layers += [Layer("mamba", largest, has_inner_checkpoints=random.random() < 0.5)] * random.randint(1, 3)
        case "match unit":
            layers += [Layer("mamba", largest)] * random.randint(1, 3)
            arguments["prefix_match_unit"] = random.choice(sizes[1:])
        case "mamba and window":
            layers += [Layer("mamba", largest), window(largest)]

    random.shuffle(layers)
    arguments["prefix_cache_retention_interval"] = random.choice(retention_intervals)
    return Layout(layers=tuple(layers), arguments=arguments)
