"""Writes the models' files. Arguments: their parent folder, and the packages that include TRL.

Each model has its published chat template and special tokens. All have the vocabulary of gpt-oss, with 200,000 tokens,
which vLLM's environment contains. So no model hub is needed.
"""

import json
import re
import sys
from pathlib import Path

from tokenizers import Regex, Tokenizer, decoders, models, pre_tokenizers
from transformers.convert_slow_tokenizer import bytes_to_unicode

from loadtest.real_engines.releases.recordings import TEST_MODEL, Json
from loadtest.real_engines.releases.templates import GPT_OSS, PUBLISHED, harmony, read_json

# The special tokens of gpt-oss follow these.
ORDINARY_TOKENS = 199_998
GPT_OSS_PATTERN = "|".join(
    [
        r"[^\r\n\p{L}\p{N}]?[\p{Lu}\p{Lt}\p{Lm}\p{Lo}\p{M}]*[\p{Ll}\p{Lm}\p{Lo}\p{M}]+(?i:'s|'t|'re|'ve|'m|'ll|'d)?",
        r"[^\r\n\p{L}\p{N}]?[\p{Lu}\p{Lt}\p{Lm}\p{Lo}\p{M}]+[\p{Ll}\p{Lm}\p{Lo}\p{M}]*(?i:'s|'t|'re|'ve|'m|'ll|'d)?",
        r"\p{N}{1,3}| ?[^\s\p{L}\p{N}]+[\r\n/]*|\s*[\r\n]+|\s+(?!\S)|\s+",
    ]
)
# As in `<|turn>`, `<turn|>`, `<|"|>` and `<｜User｜>`.
SPECIAL_TOKEN = re.compile(r'<[|｜][\w▁"]+[|｜]?>|<\w+\|>')


def main(folder: Path, packages: Path) -> None:
    vocabulary = gpt_oss_tokenizer().to_str()

    gpt_oss = read_json(PUBLISHED / "gptoss/tokenizer_config.json")
    gpt_oss["chat_template"] = (packages / "trl/chat_templates/gptoss.jinja").read_text()
    identity = {"architectures": [GPT_OSS.architecture], "model_type": GPT_OSS.model_type}
    write_model(folder / "gpt-oss", Tokenizer.from_str(vocabulary), gpt_oss, identity)

    # The test model splits text as Qwen3 does.
    tokenizer, test_tokenizer = Tokenizer.from_str(vocabulary), Tokenizer.from_file(str(TEST_MODEL / "tokenizer.json"))
    tokenizer.normalizer = test_tokenizer.normalizer
    tokenizer.pre_tokenizer = test_tokenizer.pre_tokenizer
    write_model(folder / "qwen3", tokenizer, read_json(PUBLISHED / "qwen3/tokenizer_config.json"), {})

    # DeepSeek's own template fails on tool calls in vLLM, which parses their arguments. TRL's variant takes both forms.
    for name, template, bos, eos in [
        ("gemma4", "gemma4", "<bos>", "<eos>"),
        ("deepseek-v3", "deepseekv3_training", "<｜begin▁of▁sentence｜>", "<｜end▁of▁sentence｜>"),
    ]:
        text = (packages / f"trl/chat_templates/{template}.jinja").read_text()
        published = {"chat_template": text, "bos_token": bos, "eos_token": eos}
        write_model(folder / name, Tokenizer.from_str(vocabulary), published, {})


def write_model(folder: Path, tokenizer: Tokenizer, published: Json, identity: Json) -> None:
    """`published` is a `tokenizer_config.json`. Without an `identity`, the template runs on the test model."""
    settings = {key: published[key] for key in ("chat_template", "bos_token", "eos_token")}
    listed = [token["content"] for token in published.get("added_tokens_decoder", {}).values()]
    special = [*listed, settings["bos_token"], settings["eos_token"], *SPECIAL_TOKEN.findall(settings["chat_template"])]
    tokenizer.add_special_tokens(list(filter(None, special)))

    config = read_json(TEST_MODEL / "config.json") | {"max_position_embeddings": 1 << 20, "vocab_size": 262_144}
    folder.mkdir(parents=True, exist_ok=True)
    tokenizer.save(str(folder / "tokenizer.json"), pretty=False)
    (folder / "config.json").write_text(json.dumps(config | identity))
    (folder / "tokenizer_config.json").write_text(json.dumps(settings | {"tokenizer_class": "PreTrainedTokenizerFast"}))


def gpt_oss_tokenizer() -> Tokenizer:
    """Converts the encoder's ranks to merges, as Transformers has done for the published `tokenizer.json`."""
    alphabet = bytes_to_unicode()
    # The public methods decode only to text, and many tokens are no UTF-8.
    decode_bytes = harmony()._inner.decode_bytes
    ranks = {"".join(alphabet[byte] for byte in decode_bytes([rank])): rank for rank in range(ORDINARY_TOKENS)}

    merges = []
    for token in ranks:
        halves = [(token[:cut], token[cut:]) for cut in range(1, len(token))]
        known = [(left, right) for left, right in halves if left in ranks and right in ranks]
        merges += sorted(known, key=lambda pair: (ranks[pair[0]], ranks[pair[1]]))

    tokenizer = Tokenizer(models.BPE(ranks, merges, ignore_merges=True))
    split = pre_tokenizers.Split(Regex(GPT_OSS_PATTERN), "isolated")
    to_bytes = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)
    tokenizer.pre_tokenizer = pre_tokenizers.Sequence([split, to_bytes])
    tokenizer.decoder = decoders.ByteLevel()
    return tokenizer


if __name__ == "__main__":
    main(Path(sys.argv[1]), Path(sys.argv[2]))
