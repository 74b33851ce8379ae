"""Records the prompts that a running SGLang makes of request bodies. See README.md."""

import json
import sys
import urllib.error
import urllib.request
from pathlib import Path
from typing import Any

from tokenizers import Tokenizer


def send(url: str, body: dict[str, Any]) -> bool:
    """Whether the engine accepts the body. The answer is kept short."""
    limit = "max_output_tokens" if url.endswith("/responses") else "max_tokens"
    data = json.dumps({**body, limit: 4}).encode()
    request = urllib.request.Request(url, data, {"Content-Type": "application/json"})
    try:
        with urllib.request.urlopen(request, timeout=60) as answer:
            answer.read()
    except urllib.error.HTTPError as error:
        print(error.code, error.read()[:200], file=sys.stderr)
        return False
    return True


def main(url: str, log: str, tokenizer_file: str) -> None:
    tokenizer = Tokenizer.from_file(tokenizer_file)
    with Path(log).open() as entries:
        for line in sys.stdin:
            record = json.loads(line)
            entries.read()
            if not send(url + record["path"], record["body"]):
                continue
            received = [entry for entry in entries.readlines() if '"request.received"' in entry]
            if not received:
                continue
            ids = json.loads(received[0][received[0].index("{") :])["obj"]["input_ids"]
            record["text"] = tokenizer.decode(ids, skip_special_tokens=False)
            print(json.dumps(record, ensure_ascii=False))


main(*sys.argv[1:])
