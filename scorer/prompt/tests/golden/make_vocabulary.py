#!/usr/bin/env python3
"""Writes `tiktoken.model`, and in `vocabulary.jsonl` the ids that `tiktoken` and `mistral_common` make with it.

Run it after `pip install mistral_common`. The tokens are the first of that package's Tekken (Apache licence 2.0).
"""

import base64
import json
from pathlib import Path

import mistral_common
import tiktoken
from mistral_common.tokens.tokenizers.base import TokenizerVersion
from mistral_common.tokens.tokenizers.tekken import Tekkenizer

HERE = Path(__file__).parent
TOKENS = 2000
KIMI_SPECIAL = {"[BOS]": 2000, "<|reserved_token_2001|>": 2001, "<|im_end|>": 2002, "[PAD]": 2255}

UPPER = r"[\p{Lu}\p{Lt}\p{Lm}\p{Lo}\p{M}&&[^\p{Han}]]"
LOWER = r"[\p{Ll}\p{Lm}\p{Lo}\p{M}&&[^\p{Han}]]"
CONTRACTION = r"(?i:'s|'t|'re|'ve|'m|'ll|'d)?"
KIMI_RULES = [
    r"[\p{Han}]+",
    r"[^\r\n\p{L}\p{N}]?" + f"{UPPER}*{LOWER}+{CONTRACTION}",
    r"[^\r\n\p{L}\p{N}]?" + f"{UPPER}+{LOWER}*{CONTRACTION}",
    r"\p{N}{1,3}| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+",
]

TEXTS = [
    "",
    "The cache holds what we've read, and it's THEIR information.",
    'def parseHTTPResponse(self):\r\n\n        return {"a": [1234567, 0.5]};\n// done\t \n',
    "缓存 的Prefix是 ですカ 각 Größe привет مرحبا नमस्ते e\u0301 \U0001f469\u200d\U0001f467 \x00\x7f\xa0\xad",
    "[BOS]<s>[INST] a<|im_end|> b <|im_end<|reserved_token_2001|>[PAD]</s>",
    "=" * 37 + " " * 41 + "a" * 13 + "-" * 29 + "\n" * 7,
]


def main() -> None:
    published = json.loads((Path(mistral_common.__file__).parent / "data/tekken_240911.json").read_text())
    tokens = published["vocab"][:TOKENS]
    (HERE / "tiktoken.model").write_text("".join(f"{token['token_bytes']} {token['rank']}\n" for token in tokens))

    ranks = {base64.b64decode(token["token_bytes"]): token["rank"] for token in tokens}
    kimi = tiktoken.Encoding("kimi", pat_str="|".join(KIMI_RULES), mergeable_ranks=ranks, special_tokens=KIMI_SPECIAL)
    tekken = Tekkenizer(
        vocab=tokens,
        special_tokens=list(Tekkenizer.DEPRECATED_SPECIAL_TOKENS),
        pattern=published["config"]["pattern"],
        vocab_size=2500,
        num_special_tokens=1000,
        version=TokenizerVersion.v3,
    )

    with (HERE / "vocabulary.jsonl").open("w") as file:
        for text in TEXTS:
            ids = {"kimi": kimi.encode(text, allowed_special="all"), "tekken": tekken.encode(text, bos=True, eos=False)}
            print(json.dumps({"text": text, **ids}), file=file)


if __name__ == "__main__":
    main()
