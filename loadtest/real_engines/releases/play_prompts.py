"""Compares the tokens that KVAtlas makes of recorded requests, without asking an engine, with the engine's."""

import json
from os.path import commonprefix
from pathlib import Path

from loadtest.harness.processes import call
from loadtest.real_engines.releases.recordings import TESTDATA, Json, Outcome, read_lines
from loadtest.real_engines.releases.standalone import standalone
from loadtest.real_engines.releases.templates import Vocabulary, model_folder, requests_for

SCORE_FIELDS = {"/v1/chat/completions": "chat", "/v1/responses": "responses", "/v1/messages": "messages"}
# In the error for a request that KVAtlas would send to an engine on purpose.
OWN_RENDERER = "by code of its own"


def play_prompts(kvatlas: Path, recording: Path, server: str) -> Outcome:
    """`server` is the engine with its version."""
    model = model_folder(recording)
    models = [{"name": model.name, "source": str(model), "server": server}]
    vocabulary = Vocabulary(model)
    requests = read_lines(recording)

    differences = []
    left_to_engine = 0
    with standalone(kvatlas, recording.parent, f"--set=models={json.dumps(models)}") as scorer:
        for request in requests:
            question = {SCORE_FIELDS[request["path"]]: request["body"], "include_token_ids": True}
            status, answer = call(scorer.address, "/v1/score", question)
            if status != 200 and OWN_RENDERER in answer:
                left_to_engine += 1
            elif status != 200:
                differences.append(f"{request['case']}: no tokens: {answer[:200]}")
            elif difference := compare(vocabulary.describe(json.loads(answer).get("token_ids", [])), request):
                differences.append(f"{request['case']}: {difference}")

    compared = len(requests) - left_to_engine
    summary = f"{compared - len(differences)} of {compared} equal"
    if left_to_engine:
        summary += f", {left_to_engine} left to the engine"
    if not compared:
        differences = ["no request could be compared"]
    return Outcome(summary, newly_refused(recording, server.split()[0]) + differences)


def newly_refused(recording: Path, engine: str) -> list[str]:
    """A recording has only the requests that the engine has served. The others are compared with a reviewed list."""
    model = model_folder(recording).name
    served = {(request["case"], json.dumps(request["body"])) for request in read_lines(recording)}
    requests = requests_for(model)
    refused = sorted({one["case"] for one in requests if (one["case"], json.dumps(one["body"])) not in served})

    golden = TESTDATA / engine / "interface/refused.json"
    reviewed = json.loads(golden.read_text()).get(model, [])
    return [
        f"{case}: newly refused. The reason is in the recorder's log. Adapt the manual, then add it to {golden}"
        for case in refused
        if case not in reviewed
    ]


def compare(ours: Json, engines: Json) -> str | None:
    if ours["text"] != engines["text"]:
        equal = len(commonprefix([ours["text"], engines["text"]]))
        around = slice(max(0, equal - 20), equal + 50)
        return f"KVAtlas has {ours['text'][around]!r}, the engine {engines['text'][around]!r}"
    if engines.get("ids_crc32") not in (None, ours["ids_crc32"]):
        return "the same text has other token ids"
    return None
