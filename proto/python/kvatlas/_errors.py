"""Every failure of the client."""

from __future__ import annotations

from typing import Any


class Error(Exception):
    """KVAtlas refused the request, or did not answer. `docs/reference/api/score.md` lists the values of `code`."""

    def __init__(self, code: str, message: str, field: str | None = None) -> None:
        super().__init__(f"{message} (field {field})" if field else message)
        self.code = code
        self.field = field
        self._message = message

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self.code, self._message, self.field)

    @property
    def retryable(self) -> bool:
        """Another try may succeed. The client has already tried its addresses, except overloaded ones."""
        return self.code in ("deadline_exceeded", "resource_exhausted", "unavailable")


class ArgumentError(Error, TypeError, ValueError):
    """An argument that cannot be sent. Callers may also catch it as the built-in errors."""


def invalid(field: str | None, message: str) -> Error:
    return ArgumentError("invalid_argument", message, field)
