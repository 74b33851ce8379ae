"""Prints the third-party crates that are linked into `kvatlas`, and the licence files of their packages."""

import json
import re
import subprocess
from collections import defaultdict
from dataclasses import dataclass
from pathlib import Path

TARGETS = ["x86_64-unknown-linux-gnu", "aarch64-unknown-linux-gnu"]
LICENSE_NAME = re.compile(r"((un)?licen[cs]e|copying|copyright|notice)(?!.*\.rs$)", re.IGNORECASE)
RULE = "=" * 80
INTRODUCTION = """\
The program kvatlas contains Rust's standard library (MIT OR Apache-2.0) and the
following crates. Their unchanged source code is on crates.io, under these names
and versions. The licence files of their packages follow the list.
"""


@dataclass(frozen=True, order=True)
class Crate:
    name: str
    license: str
    authors: str
    folder: Path

    def license_files(self) -> list[Path]:
        """Searches subfolders too, because bundled C libraries have licences of their own."""
        return sorted(path for path in self.folder.rglob("*") if LICENSE_NAME.match(path.name) and path.is_file())


def cargo(*arguments: str) -> str:
    return subprocess.check_output(["cargo", *arguments, "--locked"], encoding="utf-8")


def linked_crates() -> list[Crate]:
    # The metadata alone would add the dependencies of tests and of other programs.
    targets = [f"--target={target}" for target in TARGETS]
    tree = cargo("tree", "--package=kvatlas", "--edges=normal,no-proc-macro", "--prefix=none", *targets)
    linked = set(re.findall(r"^(\S+) v(\S+)", tree, re.MULTILINE))

    platforms = [f"--filter-platform={target}" for target in TARGETS]
    metadata = json.loads(cargo("metadata", "--format-version=1", *platforms))

    return sorted(
        Crate(
            name=f"{package['name']} {package['version']}",
            license=package["license"] or "see its licence file",
            authors=", ".join(package["authors"]) or f"the authors of {package['name']}",
            folder=Path(package["manifest_path"]).parent,
        )
        for package in metadata["packages"]
        if package["source"] and (package["name"], package["version"]) in linked
    )


def main() -> None:
    print(INTRODUCTION)

    files_by_text: dict[str, list[str]] = defaultdict(list)
    for crate in linked_crates():
        print(f"{crate.name}: {crate.license}")

        files = crate.license_files()
        if not files:
            print(f"    By {crate.authors}. The package has no licence file.")

        for file in files:
            text = file.read_text(encoding="utf-8", errors="replace").strip()
            files_by_text[text].append(f"{crate.name}, {file.relative_to(crate.folder)}")

    for text, names in files_by_text.items():
        print("", RULE, *names, RULE, text, sep="\n")


if __name__ == "__main__":
    main()
