"""Chooses the checks, makes the recordings that they lack, plays them, and prints the outcomes."""

import os
import subprocess
from collections.abc import Callable
from dataclasses import dataclass
from fnmatch import fnmatch
from pathlib import Path

from loadtest.harness.processes import Failure
from loadtest.real_engines.releases import encoders, interface
from loadtest.real_engines.releases.layouts import all_layouts
from loadtest.real_engines.releases.pairs import all_setups
from loadtest.real_engines.releases.play_layout import play_layout
from loadtest.real_engines.releases.play_pairs import play_setup
from loadtest.real_engines.releases.play_prompts import play_prompts
from loadtest.real_engines.releases.recordings import Outcome
from loadtest.real_engines.releases.release import Release
from loadtest.real_engines.releases.templates import all_models, model_folder, write_model


@dataclass(frozen=True)
class Checks:
    release: Release
    kvatlas: Path
    records_again: bool
    starts_late: bool
    differences_shown: int

    def run(self, patterns: list[str]) -> bool:
        """Whether KVAtlas agrees with the engine in all checks whose names match a pattern."""
        kinds = {
            "interface": (interface.NAMES, self._interface),
            "prompts": (all_models(), self._prompts),
            "pairs": (list(all_setups(self.release.engine)), self._pairs),
        }
        if self.release.engine == "vllm":
            kinds["layouts"] = (list(all_layouts()), self._layouts)
            kinds["encoders"] = (encoders.NAMES, self._encoders)
        else:
            kinds["pages"] = (["hits"], self._page_sizes)

        known = [f"{kind}/{name}" for kind, (names, _) in kinds.items() for name in names]
        for pattern in patterns:
            if not any(fnmatch(check, pattern) for check in known):
                raise Failure(f"no check matches {pattern}. There are: {' '.join(known)}")

        is_equal = True
        for kind, (names, compare) in kinds.items():
            if chosen := [name for name in names if any(fnmatch(f"{kind}/{name}", pattern) for pattern in patterns)]:
                is_equal &= compare(chosen)
        return is_equal

    def _interface(self, names: list[str]) -> bool:
        return self._report("interface", names, lambda name: interface.compare(self.release, name))

    def _prompts(self, names: list[str]) -> bool:
        release = self.release
        files = {name: release.folder / f"prompts/v{release.version}-{name}.jsonl" for name in names}
        for file in files.values():
            if self._is_due(file):
                write_model(model_folder(file), release.engine, release.packages)

        server = f"{release.engine} {release.version}"
        return self._compare("prompts", files, lambda file: play_prompts(self.kvatlas, file, server))

    def _layouts(self, names: list[str]) -> bool:
        files = {name: self.release.folder / f"layouts/{name}.jsonl.gz" for name in names}
        return self._compare("layouts", files, lambda file: play_layout(self.kvatlas, file, self.starts_late))

    def _pairs(self, names: list[str]) -> bool:
        files = {name: self.release.folder / f"pairs/{name}.jsonl.gz" for name in names}
        setups = {files[name]: all_setups(self.release.engine)[name] for name in names}
        return self._compare("pairs", files, lambda file: play_setup(self.kvatlas, file, setups[file]))

    def _encoders(self, names: list[str]) -> bool:
        return encoders.compare(self.release, self.kvatlas, names)

    def _page_sizes(self, names: list[str]) -> bool:
        command = self.release.command("sglang_page_sizes")
        return subprocess.run(command, env=os.environ | self.release.environment()).returncode == 0

    def _is_due(self, recording: Path) -> bool:
        return self.records_again or not recording.exists()

    def _compare(self, kind: str, files: dict[str, Path], play: Callable[[Path], Outcome]) -> bool:
        due = [file for file in files.values() if self._is_due(file)]
        for file in due:
            file.unlink(missing_ok=True)
        module = f"{self.release.engine}_{'prompts' if kind == 'prompts' else 'caches'}"
        log = self.release.run(module, *due) if due else None

        missing = Outcome("not recorded", [f"the engine's error is in {log}"])
        return self._report(kind, list(files), lambda name: play(files[name]) if files[name].exists() else missing)

    def _report(self, kind: str, names: list[str], check: Callable[[str], Outcome]) -> bool:
        equal = 0
        for name in names:
            outcome = check(name)
            print(f"{'FAILED' if outcome.differences else 'ok':6} {kind}/{name}: {outcome.summary}", flush=True)
            for difference in outcome.differences[: self.differences_shown]:
                print(f"         {difference}")
            equal += not outcome.differences

        print(f"{kind}: {equal} of {len(names)} without a difference", flush=True)
        return equal == len(names)
