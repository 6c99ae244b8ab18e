"""Expands variables as Compose does, and keeps their values out of messages, which end up in CI logs."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from msgspec.structs import replace

from swarmbus.kit.errors import InvalidArgument, Problem, reject

UnsetVariables = dict[str, str]
"""Collects each unset variable that was replaced with an empty string, with the location of its first use."""
NESTED_MAX = 4
"""The maximum nesting depth of variable defaults."""


def _build_default_value_regex(depth: int) -> str:
    """Return the pattern for the text after ``:-``, which can contain balanced braces and nested variables."""
    return r"(?:[^{}]|\{" + _build_default_value_regex(depth - 1) + r"\})*" if depth else "[^{}]*"


_VARIABLE = re.compile(
    r"\$(?:(?P<dollar>\$)|(?P<bare>[A-Za-z_]\w*)|\{(?P<name>[A-Za-z_]\w*)(?:(?P<how>:?[-?+])(?P<operand>"
    + _build_default_value_regex(NESTED_MAX)
    + r"))?\}|\{)"
)
_DELIBERATE_REFERENCE = re.compile(r"\$\{|(?<![^\s=:/@,-])\$[A-Z_][A-Z0-9_]*\b")
"""Matches a reference that is unlikely to be the rest of a password with a dollar sign."""
_DOLLAR_HINT = "use $$ for a literal dollar sign"
_TOKEN = re.compile(r"\w+(?:[.-]\w+)*")
_FRAGMENT_LENGTH_MIN = 4
"""Shorter parts of a value can't be distinguished from a message's own tokens."""


class Variables(Mapping[str, str]):
    """Variables that record their use. The first layer that has a name provides its value."""

    def __init__(self, *layers: Mapping[str, str]) -> None:
        first = layers[0]
        self._layers: tuple[Mapping[str, str], ...] = tuple(
            *(layer._layers if isinstance(layer, Variables) else (layer,)) for layer in layers
        )
        self.lookups: set[tuple[str, str | None]] = first.lookups if isinstance(first, Variables) else set()
        """Each requested name with its result, including the requests to variables that extend these."""

    def __getitem__(self, name: str) -> str:
        value = next((layer[name] for layer in self._layers if name in layer), None)
        self.lookups.add((name, value))
        if value is None:
            raise KeyError(name)
        return value

    def __iter__(self) -> Iterator[str]:
        return iter(dict.fromkeys(*layer for layer in self._layers))

    def __len__(self) -> int:
        return sum(1 for _ in self)


def list_optional_variables(text: str) -> Iterator[str]:
    """Yield the name of each variable that has a default or an alternative value, so that it may be unset."""
    return (match["name"] for match in _VARIABLE.finditer(text) if (match["how"] or "").endswith(("-", "+")))


def interpolate(
    text: str,
    environment: Mapping[str, str],
    where: str,
    unset: UnsetVariables | None = None,
    *,
    is_private: bool = False,
    inserted: dict[str, str] | None = None,
) -> str:
    """Expand ``$NAME``, ``${NAME}``, ``${NAME:-default}``, ``${NAME:?message}``, and ``${NAME:+other}``.

    ``$$`` is a literal dollar sign, and so is one that no name or brace follows. A default can contain variables. An
    unset variable without a default is an error, because silently using an empty value would be more harmful. With
    ``unset``, it is empty, and recorded there. ``is_private`` means that the text is itself a variable's value.
    ``inserted`` receives the variables whose values are in the result.
    """
    problems: list[Problem] = []

    def expand(match: re.Match[str]) -> str:
        if match["dollar"]:
            return "$"
        name, operator = match["bare"] or match["name"], match["how"] or ""
        if name is None:
            problems.append(Problem(path=where, reason="has a ${ that doesn't start a variable", hint=_DOLLAR_HINT))
            return ""
        value = environment.get(name)
        is_set = bool(value) if operator.startswith(":") else value is not None
        if operator.endswith("+" if is_set else "-"):
            return _VARIABLE.sub(expand, match["operand"])
        if is_set or operator.endswith("+"):
            if value and inserted is not None:
                inserted[name] = value
            return value or ""
        hint = f"set it, or use ${{{name}:-DEFAULT}}"
        if is_private and not _DELIBERATE_REFERENCE.match(match.string, match.start()):
            name, hint = f"after a $ in {where.rpartition(': ')[2]}", f"set it, or {_DOLLAR_HINT}"
        if unset is not None and not operator:
            unset.setdefault(name, where)
        else:
            hint += "" if operator else "; with --allow-unset-variables, it is empty as in Compose"
            problems.append(
                Problem(path=where, reason=match["operand"] or f"the variable {name} is not set", hint=hint)
            )
        return ""

    filled = _VARIABLE.sub(expand, text)
    reject(dict.fromkeys(problems))
    return filled


class Substitution(NamedTuple):
    """A scalar of a stack file that contains the values of variables."""

    key_path: str
    written: str
    filled: str
    inserted: Mapping[str, str]


def hide_values(error: InvalidArgument, substitutions: Iterable[Substitution]) -> InvalidArgument:
    """Return an error that names variables instead of quoting their values."""
    problems = error.problems
    for substitution in substitutions:
        problems = tuple(_hide_substitution(each, substitution) for each in problems)
    return InvalidArgument.of(tuple(dict.fromkeys(problems))) if problems else error


def _hide_substitution(problem: Problem, scalar: Substitution) -> Problem:
    """Remove a scalar's variables from a problem that is about the scalar, or about a key that contains it.

    Parsers split, truncate, and change the case of the text that they quote, so single tokens are removed too.
    """
    locations = problem.path.split(": ")
    if not any(f"{scalar.key_path}.".startswith((f"{each}.", f"{each}[")) for each in locations):
        return problem
    if ".environment" in scalar.key_path and ".env" not in problem.path:
        return problem  # Values such as "true" would match the tokens of a service's unrelated errors.
    names = ", ".join(f"${{{name}}}" for name in scalar.inserted)
    tokens = {*_TOKEN.findall(scalar.filled.lower())} - {*_TOKEN.findall(scalar.written.lower())}
    parts = tokens | {each.lower() for each in scalar.inserted.values()}
    fragments = sorted((x for x in parts if len(x) >= _FRAGMENT_LENGTH_MIN), key=lambda each: (-len(each), each))
    quoted = problem.value.lower()
    is_quoted = any(each in quoted for each in fragments) or any(
        token in parts or (len(token) >= _FRAGMENT_LENGTH_MIN and any(token in each for each in fragments))
        for token in (quoted, *_TOKEN.findall(quoted))
    )
    if quoted and (is_quoted or scalar.key_path in locations):
        problem = replace(problem, value=f"text from {names}")
    return replace(problem, reason=_mask(problem.reason, fragments, names), hint=_mask(problem.hint, fragments, names))


def _mask(text: str, fragments: list[str], mask: str) -> str:
    """Replace each lowercase fragment that a text has as whole words, in any case. Earlier fragments take precedence."""
    lowercase = text.lower()
    present, parts, start = [each for each in fragments if each in lowercase], [], 0
    while present and start < len(text):
        ends = (start + len(each) for each in present if text[start : start + len(each)].lower() == each)
        end = 0 if text[start - 1 : start].isalnum() else next((x for x in ends if not text[x : x + 1].isalnum()), 0)
        parts.append(mask if end else text[start])
        start = end or start + 1
    return "".join(parts) + text[start:]
