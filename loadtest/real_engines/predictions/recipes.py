"""The lines of the guide to managing engines, as they are printed, under traffic. The output decides what is right."""

import itertools
import json
import re
import time
from collections import Counter
from collections.abc import Collection, Sequence
from contextlib import AbstractContextManager

from loadtest.harness.engines import ADMIN_KEY, FIRST_WEIGHTS, tier_folder
from loadtest.harness.front_end import CLIENTS, OPERATORS
from loadtest.harness.manual import documented_line
from loadtest.harness.model import MODEL, drawn_adapter, drawn_model
from loadtest.harness.processes import Server, ask, call, wait_for
from loadtest.real_engines.predictions.apart import APIS, Question, question
from loadtest.real_engines.predictions.outputs import (
    ABORTED,
    FAILED,
    Answer,
    Client,
    Prompt,
    Version,
    by_pick,
    complete,
    new_prompts,
    outcomes,
    send_all,
    steady_traffic,
    through_proxy,
)
from loadtest.real_engines.predictions.scenarios import Run, Scenario

GUIDE = "docs/guides/engines/manage.md"
# The guide's name for the adapter.
SQL = "sql"
REQUESTS = 100
EARLIER_PROMPTS = 10
SECONDS_FOR_EVENTS = 1
# The versions that can answer.
OLD, NEW, NEWER = "old weights", "new weights", "newer weights"
SQL_V1, SQL_V2, SQL_ON_NEW = "sql", "sql-v2", "sql on new weights"
INTERRUPTED = (FAILED, ABORTED)

# The lines of the guide of 0.6.0, which scripts still have.
PAUSE, RESET, RESUME = "kvatlas pool pause", "kvatlas pool reset --offloaded", "kvatlas pool resume"
REPLACE = "kvatlas pool unload-adapter sql && kvatlas pool load-adapter sql /adapters/sql-v2"
OLD_REPLACEMENT = f"{PAUSE} && {REPLACE} && {RESET} && {RESUME}"
OLD_UPDATE = f"{PAUSE} && kvatlas pool load-weights /models/new && {RESET} && {RESUME}"
OLD_UPDATE_WITH_FILES = OLD_UPDATE.replace(RESUME, f"find /mnt/kv -name '*.bin' -delete && {RESUME}")


class Operator:
    """Types the guide's lines, and checks what clients get afterwards."""

    def __init__(self, run: Run, client: Client = through_proxy, *, envoy: bool = False) -> None:
        self._run, self._client, self._envoy = run, client, envoy
        old, new, newer = (drawn_model(run.installation, name) for name in (FIRST_WEIGHTS, "new", "newer"))
        first, second = (drawn_adapter(run.installation, name) for name in (SQL_V1, SQL_V2))
        self.versions = {
            OLD: Version(old),
            NEW: Version(new),
            NEWER: Version(newer),
            SQL_V1: Version(old, first),
            SQL_V2: Version(old, second),
            SQL_ON_NEW: Version(new, first),
        }
        # In place of the guide's paths.
        self.paths = {
            "/models/new": new,
            "/adapters/sql": first,
            "/adapters/sql-v2": second,
            "/mnt/kv": tier_folder(run.installation),
        }
        # These get no steady traffic, which would compute them again and so hide a stale cache or index.
        self.earlier = new_prompts(EARLIER_PROMPTS)
        self._settings_file = run.installation.root / "run/recipes.yaml"
        self.change_settings({})

        for engine in run.engines:
            restore(engine)
        self.start_kvatlas()

    def start_kvatlas(self) -> None:
        run = self._run
        key_file = run.installation.root / "run/admin-key"
        key_file.write_text(ADMIN_KEY)
        flags = [word for engine in run.engines for word in ("--endpoint", engine.address)]
        flags += ["--config", str(self._settings_file), "--set", f"gateway.engine_admin_key={key_file}"]
        flags += ["--shared-tier", "disk"] if tuple(engine.name for engine in run.engines) == WITH_FILES else []

        run.front_end.start(envoy=self._envoy, engine_flags=flags)
        self.wait_until_all_are_up()

    def change_settings(self, settings: dict[str, object]) -> None:
        changed = self._settings_file.with_suffix(".new")
        changed.write_text(json.dumps(settings))
        changed.replace(self._settings_file)

    def wait_until_all_are_up(self) -> None:
        for engine in self._run.engines:
            self._run.wait_until_up(engine)

    def type(self, heading: str, words: str, engine: Server | None = None, flags: str = "") -> str:
        return self.run_line(documented_line(GUIDE, heading, words), engine, flags)

    def run_line(self, line: str, engine: Server | None = None, flags: str = "") -> str:
        """Runs a line with the scenario's paths, and returns what it has printed.

        `engine` takes the place of the guide's, and `flags` are added to each command.
        """
        line = re.sub(r"(?<= )/\S+", lambda path: str(self.paths.get(path[0], path[0])), line)
        if engine:
            line = re.sub(r"10\.0\.0\.\d+:8000", engine.address, line)
        return self._run.front_end.shell(" && ".join(f"{command} {flags}" for command in line.split(" && ")))

    def load_adapter(self) -> None:
        self.type("Load a LoRA adapter", "load-adapter")
        for engine in self._run.engines:
            wait_for_adapter(self._run, engine)

    def traffic(self, *models: str) -> AbstractContextManager[dict[str, list[Answer]]]:
        return steady_traffic(self._client, models)

    def cache_earlier_prompts(self, model: str) -> None:
        """Afterwards every engine has them, and the index says so."""
        for engine in self._run.engines:
            for prompt in self.earlier:
                complete(engine.address, name_at(engine, model), prompt)
        self.expect_hits(f"{model}, before the change", model)

    def expect_outcomes(self, when: str, answers: Sequence[Answer], allowed: Collection[str]) -> Counter[str]:
        counts = outcomes(answers, self.versions)
        self._run.notes.append(f"{when}: {len(answers)} requests: {listed(counts)}")
        for outcome in counts.keys() - allowed:
            example = next(answer for answer in answers if answer.outcome(self.versions) == outcome)
            seen = f"{counts[outcome]} with the outcome `{outcome}`, such as {example.status} {example.text[:200]}"
            self._run.violations.append(f"{when}: {seen}")
        return counts

    def expect_version(self, when: str, model: str, version: str) -> None:
        """Half of the requests have an earlier prompt."""
        prompts = [*self.earlier, *new_prompts(EARLIER_PROMPTS)]
        rounds_with_both = REQUESTS // len(prompts) - len(self._run.engines)
        answers = send_all(self._client, model, prompts * rounds_with_both)

        # Under so little load one engine may get all requests, so each is also alone for a round.
        for engine in self._run.engines:
            self._run.front_end.pool("drain", engine.address)
            answers += send_all(self._client, model, prompts)
            self._run.front_end.pool("add", engine.address)
            self._run.wait_until_up(engine)
        self.expect_outcomes(when, answers, [version])

        served = Counter(self._engine_of(answer) for answer in answers if answer.status == 200)
        self._run.notes[-1] += f"; {listed(served)}"
        self._run.expect(len(served) == len(self._run.engines), f"{when}: an engine has not served")

    def _engine_of(self, answer: Answer) -> str:
        address = answer.engine or self._run.front_end.decision(answer.request_id)["result"]["served_by"]
        return next(engine.name for engine in self._run.engines if engine.address == address)

    def predictions(self, when: str, model: str) -> Counter[str]:
        """Sends each earlier prompt to each engine, and compares its cached tokens with an `exact` score."""
        # vLLM publishes a reset, and the last blocks of its tiers, only with its next step.
        for engine in self._run.engines:
            ask(engine.address, "/v1/completions", {"model": MODEL, "prompt": [1, 2, 3], "max_tokens": 2})

        counts: Counter[str] = Counter()
        for engine in self._run.engines:
            time.sleep(SECONDS_FOR_EVENTS)
            for prompt in self.earlier:
                predicted = exact_score(engine, model, prompt)
                answer = complete(engine.address, name_at(engine, model), prompt)
                counts[verdict(predicted, answer)] += 1
        self._run.notes.append(f"{when}: {counts.total()} predictions: {listed(counts)}")
        return counts

    def expect_no_false_hits(self, when: str, model: str) -> None:
        counts = self.predictions(when, model)
        self._run.expect(counts.keys() <= {"hit", "miss", "too low"}, f"{when}: predictions were {listed(counts)}")

    def expect_hits(self, when: str, model: str) -> None:
        counts = self.predictions(when, model)
        self._run.expect(counts.keys() == {"hit"}, f"{when}: predictions were {listed(counts)}")


def is_sglang(engine: Server) -> bool:
    return engine.name.startswith("sglang")


def name_at(engine: Server, model: str) -> str:
    return f"{MODEL}:{model}" if is_sglang(engine) and model != MODEL else model


def listed(counts: Counter[str]) -> str:
    return ", ".join(f"{count} {name}" for name, count in counts.most_common())


def restore(engine: Server) -> None:
    """Undoes earlier scenarios, also one that has failed half way. KVAtlas has no part in that."""
    if is_sglang(engine):
        pause, resume, unload = "/pause_generation", "/continue_generation", "/unload_lora_adapter"
        load, body = "/update_weights_from_disk", dict[str, object](model_path=MODEL)
    else:
        pause, resume, unload = "/pause", "/resume", "/v1/unload_lora_adapter"
        load, body = "/collective_rpc", {"method": "reload_weights", "kwargs": {"weights_path": MODEL}}

    ask(engine.address, pause, {}, key=ADMIN_KEY)
    ask(engine.address, load, body, key=ADMIN_KEY)
    ask(engine.address, resume, {}, key=ADMIN_KEY)
    for name in (SQL, SQL_V2):
        # This fails if the adapter is not loaded.
        call(engine.address, unload, {"lora_name": name}, key=ADMIN_KEY)


def wait_for_adapter(run: Run, engine: Server) -> None:
    run.wait_until_up(engine)
    wait_for(f"{engine.name} has the adapter", lambda: SQL in run.front_end.listing(engine)["models"])


def exact_score(engine: Server, model: str, prompt: Prompt) -> int | None:
    """None unless the index is sure."""
    score = ask(OPERATORS, "/v1/score", {"model": model, "tokens": prompt, "candidates": [engine.address]})
    return next((row["reusable_tokens"] for row in score["endpoints"] if row["trust"] == "exact"), None)


def verdict(predicted: int | None, answer: Answer) -> str:
    if answer.status != 200:
        return FAILED
    if predicted is None:
        return "not exact"
    if predicted == answer.cached_tokens:
        return "hit" if predicted else "miss"
    return "too high" if predicted > answer.cached_tokens else "too low"


def adapter(run: Run, client: Client = through_proxy, *, envoy: bool = False) -> None:
    operator = Operator(run, client, envoy=envoy)

    with operator.traffic(MODEL) as answers:
        operator.type("Load a LoRA adapter", "load-adapter")
        at_once = send_all(client, SQL, new_prompts(EARLIER_PROMPTS))
    operator.expect_outcomes("right after the load", at_once, [SQL_V1])
    operator.expect_outcomes("the base model, meanwhile", answers[MODEL], [OLD])
    operator.cache_earlier_prompts(SQL)
    operator.expect_version("after the load", SQL, SQL_V1)

    with operator.traffic(MODEL, SQL) as answers:
        operator.type("Replace a LoRA adapter", "pool load-adapter")
    operator.expect_outcomes("during the replacement", answers[SQL], [SQL_V1, SQL_V2, *INTERRUPTED])
    operator.expect_outcomes("the base model, meanwhile", answers[MODEL], [OLD, *INTERRUPTED])
    operator.expect_no_false_hits("after the replacement", SQL)
    operator.expect_version("after the replacement", SQL, SQL_V2)

    _, sglang = run.engines
    with operator.traffic(MODEL, SQL) as answers:
        operator.type("Unload a LoRA adapter", "pool drain", sglang)
    operator.expect_outcomes("during the unload", answers[SQL], [SQL_V2, FAILED])
    operator.expect_outcomes("the base model, meanwhile", answers[MODEL], [OLD])
    later = send_all(client, SQL, operator.earlier * (REQUESTS // EARLIER_PROMPTS))
    operator.expect_outcomes("after the unload", later, [FAILED])
    run.expect_findings_to_end("after the unload")

    # Without the drain SGLang may load the adapter again, but its base model must not answer.
    operator.load_adapter()
    with operator.traffic(SQL) as answers:
        operator.type("Unload a LoRA adapter", "unload-adapter")
    operator.expect_outcomes("during an unload without a drain", answers[SQL], [SQL_V1, FAILED])


def old_lines(run: Run) -> None:
    operator = Operator(run)
    operator.load_adapter()
    operator.cache_earlier_prompts(SQL)

    with operator.traffic(MODEL, SQL) as answers:
        operator.run_line(OLD_REPLACEMENT)
    operator.expect_outcomes("during the replacement", answers[SQL], [SQL_V1, SQL_V2, *INTERRUPTED])
    operator.expect_no_false_hits("after the replacement", SQL)
    operator.expect_version("after the replacement", SQL, SQL_V2)

    operator.cache_earlier_prompts(MODEL)
    with operator.traffic(MODEL) as answers:
        operator.run_line(OLD_UPDATE)
    operator.expect_outcomes("during the update", answers[MODEL], [OLD, NEW, *INTERRUPTED])
    operator.expect_no_false_hits("after the update", MODEL)
    operator.expect_version("after the update", MODEL, NEW)
    run.expect_findings_to_end("at the end")


def adapter_under_new_name(run: Run) -> None:
    """The replacement that interrupts no request."""
    operator = Operator(run)
    operator.load_adapter()
    operator.cache_earlier_prompts(SQL)

    with operator.traffic(SQL) as answers:
        run.front_end.pool("load-adapter", SQL_V2, str(operator.paths["/adapters/sql-v2"]))
        operator.change_settings({"epp": {"rewrites": {SQL: {SQL_V2: 100}}}})
        wait_for("the reload", lambda: "configuration reloaded" in run.front_end.log())
    operator.expect_outcomes("during the replacement", answers[SQL], [SQL_V1, SQL_V2])
    operator.expect_version("after the replacement", SQL, SQL_V2)

    operator.type("Unload a LoRA adapter", "unload-adapter")
    operator.expect_version("without the old version", SQL, SQL_V2)
    run.expect_findings_to_end("at the end")


def all_apis(run: Run) -> None:
    """Not all APIs have log probabilities, so each text is compared with the engine's answer to a direct request."""
    operator = Operator(run)
    operator.load_adapter()
    expect_all_apis(run, "with the first weights")

    # SGLang then lists the weights' path as its model.
    operator.type("Update weights", "load-weights")
    operator.wait_until_all_are_up()
    expect_all_apis(run, "with new weights")


def expect_all_apis(run: Run, when: str) -> None:
    for engine, other in zip(run.engines, reversed(run.engines), strict=True):
        run.front_end.pool("drain", other.address)
        for path, is_streamed in itertools.product(APIS, (False, True)):
            expect_models_at(run, when, engine, question(engine, path, is_streamed))
        run.front_end.pool("add", other.address)
    run.notes.append(f"{when}: {len(APIS)} APIs were asked at each engine, with and without streaming")


def expect_models_at(run: Run, when: str, engine: Server, asked: Question) -> None:
    """Only this engine gets the gateway's requests."""

    def text(address: str, model: str) -> str:
        asked.body["model"] = model
        return asked.text(address)

    what = f"{when}, {asked} at {engine.name}"
    base = text(engine.address, ask(engine.address, "/v1/models")["data"][0]["id"])
    run.expect(text(CLIENTS, MODEL) == base, f"{what}: the base model has not answered")

    if is_sglang(engine) and asked.path == "/v1/responses":
        status, _ = call(CLIENTS, asked.path, asked.body | {"model": SQL})
        run.expect(status >= 400, f"{what}: SGLang ignores the adapter there, but the status is {status}")
    else:
        adapted = text(engine.address, name_at(engine, SQL))
        run.expect(text(CLIENTS, SQL) == adapted != base, f"{what}: the adapter has not answered")


def weights(run: Run) -> None:
    operator = Operator(run)
    operator.load_adapter()
    operator.cache_earlier_prompts(MODEL)
    operator.cache_earlier_prompts(SQL)

    with operator.traffic(MODEL, SQL) as answers:
        operator.type("Update weights", "load-weights")
        at_once = send_all(through_proxy, MODEL, operator.earlier)
    operator.expect_outcomes("right after the update", at_once, [NEW])
    # Running requests end, so none is aborted.
    operator.expect_outcomes("during the update", answers[MODEL], [OLD, NEW, FAILED])
    operator.expect_outcomes("the adapter, meanwhile", answers[SQL], [SQL_V1, SQL_ON_NEW, FAILED])
    for model, version in [(MODEL, NEW), (SQL, SQL_ON_NEW)]:
        operator.expect_no_false_hits(f"{model}, after the update", model)
        operator.expect_version(f"{model}, after the update", model, version)

    run.front_end.stop()
    operator.start_kvatlas()
    for model, version in [(MODEL, NEW), (SQL, SQL_ON_NEW)]:
        operator.expect_version(f"{model}, after a restart of KVAtlas", model, version)
        operator.expect_hits(f"{model}, after a restart of KVAtlas", model)

    # Each step must find SGLang by the model's name, although it lists the weights' path.
    operator.paths["/models/new"] = operator.versions[NEWER].model
    operator.type("Update weights", "load-weights", flags=f"--model {MODEL}")
    operator.wait_until_all_are_up()
    operator.expect_version("after an update with --model", MODEL, NEWER)
    run.expect_findings_to_end("at the end")


def sleep(run: Run) -> None:
    """On CPUs the engines release no memory. They stop and empty their caches as they do on GPUs."""
    operator = Operator(run)
    operator.cache_earlier_prompts(MODEL)
    routes = [("/sleep", "/wake_up"), ("/release_memory_occupation", "/resume_memory_occupation")]

    with operator.traffic(MODEL) as answers:
        for engine, (to_sleep, to_wake) in zip(run.engines, routes, strict=True):
            operator.type("Use sleep mode", to_sleep, engine)
            time.sleep(3)
            operator.type("Use sleep mode", to_wake, engine)
            run.wait_until_up(engine)
    operator.expect_outcomes("while the engines slept in turn", answers[MODEL], [OLD])
    operator.expect_no_false_hits("after the sleep", MODEL)
    operator.expect_version("after the sleep", MODEL, OLD)
    run.expect_findings_to_end("at the end")


def drain(run: Run) -> None:
    """Both engines are restarted in turn, and must get the adapter again."""
    operator = Operator(run)
    operator.load_adapter()
    operator.cache_earlier_prompts(SQL)

    for engine in run.engines:
        with operator.traffic(MODEL, SQL) as answers:
            operator.type("Drain an engine", "pool drain", engine)
            engine.stop()
        operator.expect_outcomes(f"while {engine.name} left", answers[SQL], [SQL_V1])
        operator.expect_outcomes("the base model, meanwhile", answers[MODEL], [OLD])

        engine.start()
        engine.wait_until_ready()
        with operator.traffic(MODEL, SQL) as answers:
            operator.type("Drain an engine", "pool add", engine)
            wait_for_adapter(run, engine)
        operator.expect_outcomes(f"while {engine.name} returned", answers[SQL], [SQL_V1])
        operator.expect_outcomes("the base model, meanwhile", answers[MODEL], [OLD])

    operator.expect_no_false_hits("after the restarts", SQL)
    operator.expect_version("after the restarts", SQL, SQL_V1)
    run.expect_findings_to_end("at the end")


def storage(run: Run) -> None:
    """The plain command must refuse, because it would leave the old weights' blocks in the files."""
    operator = Operator(run)
    operator.cache_earlier_prompts(MODEL)

    with operator.traffic(MODEL) as answers:
        printed = operator.run_line("kvatlas pool load-weights /models/new; echo status $?")
    run.notes.append(printed.strip())
    run.expect("--caches-handled" in printed and "status 2" in printed, f"the command has not refused: {printed}")
    operator.expect_outcomes("during the refusal", answers[MODEL], [OLD])
    operator.expect_hits("after the refusal", MODEL)
    operator.expect_version("after the refusal", MODEL, OLD)

    # A line must also remove the blocks that the traffic is just writing.
    old_line = OLD_UPDATE_WITH_FILES.replace("/models/new", "/models/new --caches-handled")
    line = documented_line(GUIDE, "Empty a storage tier", "load-weights")
    for name, typed, before, version in [("the line", line, OLD, NEW), ("0.6.0's line", old_line, NEW, NEWER)]:
        operator.paths["/models/new"] = operator.versions[version].model
        with operator.traffic(MODEL) as answers:
            operator.run_line(typed)
        operator.expect_outcomes(f"during {name}", answers[MODEL], [before, version, *INTERRUPTED])

        # vLLM publishes no removals for deleted files, so those matches must not be `exact`.
        counts = operator.predictions(f"after {name}", MODEL)
        run.expect("too high" not in counts, f"after {name}: predictions were {listed(counts)}")
        operator.expect_version(f"after {name}", MODEL, version)
    operator.expect_hits("once the prompts were computed again", MODEL)
    run.expect_findings_to_end("at the end")


BOTH_KINDS, WITH_FILES = ("vllm-recipes-a", "sglang-recipes"), ("vllm-recipes-fs-a", "vllm-recipes-fs-b")
SCENARIOS = {
    "recipe-adapter": Scenario(BOTH_KINDS, adapter),
    "recipe-adapter-envoy": Scenario(BOTH_KINDS, lambda run: adapter(run, envoy=True)),
    "recipe-adapter-pick": Scenario(BOTH_KINDS, lambda run: adapter(run, by_pick)),
    "recipe-adapter-rewrite": Scenario(BOTH_KINDS, adapter_under_new_name),
    "recipe-apis": Scenario(BOTH_KINDS, all_apis),
    "recipe-weights": Scenario(BOTH_KINDS, weights),
    "recipe-old-lines": Scenario(BOTH_KINDS, old_lines),
    "recipe-sleep": Scenario(BOTH_KINDS, sleep),
    "recipe-drain": Scenario(BOTH_KINDS, drain),
    "recipe-storage": Scenario(WITH_FILES, storage),
}
