"""The token that the client presents."""

from __future__ import annotations

import os
import time
from contextlib import suppress
from pathlib import Path

from ._errors import Error, invalid

_REREAD_SECONDS = 10


class Token:
    """A fixed token, the current content of a file, or none."""

    def __init__(self, token: str | None, file: str | os.PathLike[str] | None) -> None:
        if token is not None and file is not None:
            raise invalid("token_file", "both `token` and `token_file` are given; expected one of them")

        self._file = None if file is None else Path(file).absolute()
        self._read_at = time.monotonic()
        self._token = None if token is None else _checked(token, "token")
        if self._file:
            self._token = _read(self._file)

    def current(self) -> str | None:
        return self._token if time.monotonic() - self._read_at < _REREAD_SECONDS else self.reread()

    def reread(self) -> str | None:
        """Keeps the token if its file is missing or empty, as it may be while it is replaced."""
        self._read_at = time.monotonic()
        if self._file:
            with suppress(Error):
                self._token = _read(self._file) or self._token
        return self._token

    def explain(self, refusal: str) -> str:
        """Adds the token's file to a server's message for an unknown client."""
        if not self._file:
            return refusal
        if not self._token:
            return f"{refusal}. The token file {self._file} is empty"
        if any(character in self._token for character in "\"' "):
            return f"{refusal}. The token file {self._file} has quotes or several words: write only the token"
        return f"{refusal}. The token is from {self._file}"


def _read(file: Path) -> str:
    try:
        text = file.read_text("utf-8-sig")
    except (OSError, ValueError) as error:
        raise invalid("token_file", f"{file} cannot be read: {error}") from error
    return _checked(text, "token_file")


def _checked(token: object, field: str) -> str:
    if not isinstance(token, str) or not token.isascii() or not token.strip().isprintable():
        raise invalid(field, "the token cannot be sent; expected a `str` with one line of ASCII")
    return token.strip()
