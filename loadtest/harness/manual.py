"""Reads commands from the manual, so that a scenario runs what a reader would."""

import re
import shlex
from dataclasses import dataclass

from loadtest.harness.install import REPOSITORY
from loadtest.harness.processes import Failure


@dataclass(frozen=True)
class Command:
    environment: dict[str, str]
    # The words after the program.
    arguments: list[str]

    def value(self, flag: str) -> str:
        return self.arguments[self.arguments.index(flag) + 1]


def documented_command(page: str, program: str, model: str) -> Command:
    """The page's first command that runs `program`, with `model` in place of the manual's."""
    blocks = (REPOSITORY / page).read_text().split("```")[1::2]
    lines = "".join(blocks).replace("\\\n", "").replace("Qwen/Qwen3-32B", model).splitlines()

    for line in lines:
        variables, found, arguments = line.partition(program)
        if found:
            return Command(dict(word.split("=", 1) for word in shlex.split(variables)), shlex.split(arguments))
    raise Failure(f"{page} has no command with `{program}`")


def documented_line(page: str, heading: str, words: str) -> str:
    """The first line of shell under the heading that has these words. It is in a block of code, or in the text."""
    sections = re.split(r"^#+ ", (REPOSITORY / page).read_text(), flags=re.MULTILINE)
    section = next((section for section in sections if section.startswith(f"{heading}\n")), "")
    parts = section.split("```")
    in_blocks = re.sub(r"&&\n *", "&& ", "".join(parts[1::2])).splitlines()
    in_text = "".join(parts[::2]).split("`")[1::2]

    for line in [*in_blocks, *in_text]:
        if words in line:
            return line.strip()
    raise Failure(f"{page} has no line with `{words}` under the heading {heading!r}")
