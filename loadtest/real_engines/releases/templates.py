"""The models whose prompts are recorded. Each has a published chat template, and the test model's vocabulary."""

import json
import zlib
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache
from pathlib import Path

from openai_harmony import HarmonyEncoding, HarmonyEncodingName, load_harmony_encoding
from tokenizers import Tokenizer

from loadtest.real_engines.releases.recordings import TEST_MODEL, TESTDATA, Json, read_lines

PUBLISHED = TESTDATA / "vllm/prompts"
SGLANG_RECORDING = TESTDATA / "sglang/prompts/v1.0.1-qwen3.jsonl"


@dataclass(frozen=True)
class Family:
    """What SGLang's rendering depends on, beside the template."""

    architecture: str
    model_type: str


QWEN_3_5 = Family("Qwen3_5ForConditionalGeneration", "qwen3_5")
GLM_5 = Family("GlmMoeDsaForCausalLM", "glm_moe_dsa")
GPT_OSS = Family("GptOssForCausalLM", "gpt_oss")
NEMOTRON = Family("NemotronHForCausalLM", "nemotron_h")
MISTRAL = Family("MistralForCausalLM", "mistral")
# By the name of the template in TRL.
FROM_TRL = {
    "qwen3_coder": Family("Qwen3MoeForCausalLM", "qwen3_moe"),
    "qwen3_5_think": QWEN_3_5,
    "qwen3_6": QWEN_3_5,
    "qwen3_8": QWEN_3_5,
    "glm4_7": Family("Glm4MoeForCausalLM", "glm4_moe"),
    "glm5_1": GLM_5,
    "glm5_3": GLM_5,
    "glm5_3_flash": Family("Glm5NextForConditionalGeneration", "glm5_next"),
    "gptoss": GPT_OSS,
    "llama3_1": Family("LlamaForCausalLM", "llama"),
    "gemma3": Family("Gemma3ForConditionalGeneration", "gemma3"),
    "gemma4": Family("Gemma4ForConditionalGeneration", "gemma4"),
    "mistral_medium_3_5": MISTRAL,
    "mistral_large_4": MISTRAL,
    "nemotron_3_super": NEMOTRON,
    "nemotron_3_5_lightning": NEMOTRON,
}


def all_models() -> list[str]:
    return sorted({*FROM_TRL, *(folder.name for folder in PUBLISHED.iterdir() if folder.is_dir())})


def write_model(folder: Path, engine: str, packages: Path) -> None:
    """Writes the files of the model that the folder is named after."""
    config = read_json(TEST_MODEL / "config.json") | {"max_position_embeddings": 262144, "vocab_size": 262144}
    settings = read_json(TEST_MODEL / "tokenizer_config.json")
    if family := FROM_TRL.get(folder.name):
        identity = {"architectures": [family.architecture], "model_type": family.model_type}
        template = packages / f"trl/chat_templates/{folder.name}.jinja"
        settings |= {"chat_template": template.read_text(), "bos_token": "<s>"}
    else:
        identity = read_json(PUBLISHED / folder.name / "config.json")
        own = read_json(PUBLISHED / folder.name / "tokenizer_config.json")
        settings |= {key: own.get(key) for key in ("chat_template", "bos_token", "eos_token")}

    # vLLM would load an architecture's code and its media processor, so there the template runs on the test model.
    if engine == "sglang" or family == GPT_OSS:
        config |= identity

    tokenizer = Tokenizer.from_file(str(TEST_MODEL / "tokenizer.json"))
    for token in filter(None, [settings["bos_token"], settings["eos_token"]]):
        tokenizer.add_special_tokens([token if isinstance(token, str) else token["content"]])
    if family == GPT_OSS:
        # KVAtlas knows a vocabulary for the harmony format by this token.
        tokenizer.add_special_tokens(["<|channel|>"])
        # The encoder of gpt-oss does not compose accents, as the test model's tokenizer does.
        tokenizer.normalizer = None

    folder.mkdir(parents=True, exist_ok=True)
    tokenizer.save(str(folder / "tokenizer.json"))
    (folder / "config.json").write_text(json.dumps(config))
    (folder / "tokenizer_config.json").write_text(json.dumps(settings))


def model_folder(recording: Path) -> Path:
    """The model of `vVERSION-MODEL.jsonl` lies beside that file."""
    return recording.with_name(recording.stem.partition("-")[2])


def requests_for(model: str) -> Iterator[Json]:
    """The common requests, and the further ones of SGLang's recording."""
    requests = read_lines(PUBLISHED / "requests.jsonl") + read_lines(SGLANG_RECORDING)
    if model == "inputs":
        requests += read_lines(PUBLISHED / "unusual.jsonl")

    seen = []
    for request in requests:
        required = {"max_tokens": 2048} if request["path"] == "/v1/messages" else {}
        body = required | request["body"] | {"model": model}
        if (request["case"], body) not in seen:
            seen.append((request["case"], body))
            yield {"case": request["case"], "path": request["path"], "body": body}


class Vocabulary:
    def __init__(self, model: Path) -> None:
        self._tokenizer = Tokenizer.from_file(str(model / "tokenizer.json"))

    def describe(self, token_ids: list[int]) -> Json:
        """What a recording keeps of a prompt. The checksum tells two tokenizations of one text apart."""
        return {
            "text": self._tokenizer.decode(token_ids, skip_special_tokens=False),
            "ids_crc32": zlib.crc32(json.dumps(token_ids).encode()),
        }


def describe_harmony(token_ids: list[int]) -> Json:
    """The encoder of gpt-oss brings its own vocabulary, so only the text can be compared."""
    return {"text": harmony().decode(token_ids)}


@cache
def harmony() -> HarmonyEncoding:
    return load_harmony_encoding(HarmonyEncodingName.HARMONY_GPT_OSS)


def read_json(file: Path) -> Json:
    return dict(json.loads(file.read_text()))
