"""Seeded prose and code, drawn from Python's own manual and library, which do not change with this repository."""

import re
import sysconfig
from functools import cache
from pathlib import Path
from pydoc_data.topics import topics
from random import Random

# Roughly, with the vocabulary of gpt-oss.
PROSE_CHARACTERS_PER_TOKEN = 4.6
CODE_CHARACTERS_PER_TOKEN = 4.4
SENTENCE = re.compile(r"(?<=\. )[A-Z][\w ,'’()-]{30,200}\.")


def prose(random: Random, tokens: int) -> str:
    """Whole sentences in a random order, so that no two texts are equal."""
    length = round(tokens * PROSE_CHARACTERS_PER_TOKEN)
    text = ""
    while len(text) < length:
        text += random.choice(sentences()) + random.choice([" ", " ", " ", "\n\n"])
    return text[:length].strip()


def code(random: Random, tokens: int) -> str:
    length = round(tokens * CODE_CHARACTERS_PER_TOKEN)
    start = random.randrange(len(library()) - length)
    return library()[start : start + length]


def identifier(random: Random) -> str:
    return "_".join(random.choices(words(), k=2))


@cache
def library() -> str:
    """About 4 MB."""
    return "".join(file.read_text() for file in sorted(Path(sysconfig.get_path("stdlib")).glob("[a-z]*.py")))


@cache
def sentences() -> list[str]:
    """Those of the manual, and of the library's comments."""
    text = " ".join("".join([*topics.values(), library()]).split())
    return sorted(set(SENTENCE.findall(text)))


@cache
def words() -> list[str]:
    return sorted(set(re.findall(r"\b[a-z]{4,10}\b", " ".join(sentences()))))
