"""Collects validation errors, so that all problems in a user's input are reported together."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TypeVar

from swarmbus.kit.errors import InvalidArgument, Problem, reject

ValueT = TypeVar("ValueT")
Parse = Callable[[str, str], ValueT]
"""A parser that takes the text and the field path for error messages. Raises InvalidArgument."""


class ErrorCollector:
    """Collects validation errors until ``raise_if_errors`` is called."""

    def __init__(self) -> None:
        self.problems: list[Problem] = []

    def parse_or_default[ValueT](self, parse: Parse[ValueT], text: str | None, path: str, default: ValueT) -> ValueT:
        """Parse one value. Returns ``default`` if the text is None or invalid."""
        if text is None:
            return default
        try:
            return parse(text, path)
        except InvalidArgument as error:
            self.problems += error.problems
            return default

    def parse_each[ValueT](self, parse: Parse[ValueT], texts: Iterable[str], path: str) -> tuple[ValueT, ...]:
        """Parse several values, skipping the invalid ones."""
        found: list[ValueT] = []
        for text in texts:
            try:
                found.append(parse(text, path))
            except InvalidArgument as error:
                self.problems += error.problems
        return tuple(found)

    def add_error(self, path: str, reason: str, value: object = "", hint: str = "") -> None:
        self.problems.append(Problem(path=path, reason=reason, value=str(value)[:80], hint=hint))

    def raise_if_errors(self, more: Iterable[Problem] = ()) -> None:
        """Raise InvalidArgument with all collected problems and those in ``more``, if there are any."""
        reject((*self.problems, *more))
