"""An argument parser that detects arguments that would otherwise be ignored silently. Every command uses it.

After parsing, the namespace has two more attributes: ``given``, the arguments that were typed, and ``warnings``. These
are warnings and not errors, because scripts that pass such arguments must keep working. A warning never includes a
value, which could be a password.

Repeated and empty values are detected for every flag. A command declares the rest with ``declare_…`` methods.
"""

from __future__ import annotations

import argparse
import os
import re
from collections.abc import Collection, Iterable, Iterator
from typing import Any, Final, NamedTuple

_KEYED_METAVAR: Final = re.compile(r"[A-Z]+=[A-Z\[\]:]+")
"""Matches the metavar of an argument that sets one value per key, such as ``KEY=VALUE``."""


class GivenArgument(NamedTuple):
    """A flag or positional argument that was typed."""

    name: str
    """The flag's documented long name, or the argument's metavar."""
    values: tuple[str, ...]
    """The typed values, in order. A Boolean flag has none."""
    default: Any


class _IgnoredFlagRule(NamedTuple):
    flag: str
    other: str
    applies_if_present: bool
    """Whether the rule applies if the other flag is present, or else if it is absent."""
    message: str


class CheckingParser(argparse.ArgumentParser):
    def __init__(self, **settings: Any) -> None:
        super().__init__(**{**settings, "color": False})  # Help pages have parts that argparse doesn't format.
        self.rules: list[_IgnoredFlagRule] = []
        self.clearable: set[str] = set()
        self.multivalued: set[str] = set()
        self._typed: dict[argparse.Action, list[str]] = {}

    def declare_ignored(self, *flags: str, with_flag: str) -> None:
        """Warn if one of the flags is combined with ``with_flag``."""
        for each in flags:
            self.rules.append(_IgnoredFlagRule(each, with_flag, True, f"{each} has no effect with {with_flag}"))

    def declare_requirement(self, *flags: str, requires: str) -> None:
        """Warn if one of the flags is used without the flag that it requires."""
        self.rules += (
            _IgnoredFlagRule(each, requires, False, f"{each} has no effect without {requires}") for each in flags
        )

    def declare_unused(self, flag: str) -> None:
        """Warn whenever a flag is used, because it is accepted only for compatibility."""
        self.rules.append(_IgnoredFlagRule(flag, flag, True, f"{flag} has no effect on this command"))

    def declare_conflict(self, flag: str, other: str) -> None:
        """Warn if these two alternatives are combined."""
        message = f"{flag} and {other} are alternatives, so only one of them has an effect"
        self.rules.append(_IgnoredFlagRule(flag, other, True, message))

    def declare_clearable(self, *flags: str) -> None:
        """Accept an empty value for these flags without a warning, because it clears a setting."""
        self.clearable.update(flags)

    def declare_multivalued(self, *flags: str) -> None:
        """Accept several values for one key of these ``KEY=VALUE`` flags without a warning, because all are used."""
        self.multivalued.update(flags)

    def parse_known_args(self, args: Iterable[str] | None = None, namespace: Any = None) -> tuple[Any, list[str]]:
        self._typed = {}
        known, unknown = super().parse_known_args(args, namespace)
        if not hasattr(known, "given"):  # Record the given arguments, unless a subcommand's parser has already done so.
            known.given = {
                action.dest: GivenArgument(get_argument_name(action), tuple(values), action.default)
                for action, values in self._typed.items()
            }
            known.warnings = (*self._check_values(), *self._check_combinations())
        return known, unknown

    def _get_values(self, action: argparse.Action, arg_strings: list[str]) -> Any:
        """Record each occurrence of an argument. argparse has no public hook for that."""
        value = super()._get_values(action, arg_strings)
        if (action.option_strings or arg_strings) and action.nargs not in {argparse.PARSER, argparse.REMAINDER}:
            self._typed.setdefault(action, []).extend(arg_strings)
        return value

    def _check_values(self) -> Iterator[str]:
        for action, values in self._typed.items():
            name = get_argument_name(action)
            if "" in values and name not in self.clearable:
                yield f"the value of {name} is empty"
            if not is_repeatable(action):
                if len(set(values)) > 1:
                    yield f"{name} takes one value, so only the last one is used"
            elif _KEYED_METAVAR.fullmatch(str(action.metavar)) and name not in self.multivalued:
                keys = [each.partition("=")[0] for each in dict.fromkeys(values)]
                for key in dict.fromkeys(key for key in keys if keys.count(key) > 1):
                    yield f"{name} sets {key!r} more than once, so only the last value is used"

    def _check_combinations(self) -> Iterator[str]:
        typed = set(map(get_argument_name, self._typed))
        for rule in self.rules:
            if rule.flag in typed and (rule.other in typed) == rule.applies_if_present:
                yield rule.message


def get_argument_name(action: argparse.Action) -> str:
    """Return a flag's first long name, or a positional argument's metavar."""
    long_names = (each for each in action.option_strings if each.startswith("--"))
    return next(long_names, None) or next(iter(action.option_strings), str(action.metavar or action.dest))


def is_repeatable(action: argparse.Action) -> bool:
    return isinstance(action, argparse._AppendAction) or action.nargs in {"*", "+"}


def find_missing_removals(names: Iterable[str], existing: Collection[str]) -> list[str]:
    """Return a warning for each name that ``--label-rm`` can't remove."""
    return [format_missing_removal("--label-rm", name) for name in dict.fromkeys(names) if name not in existing]


def find_unset_variables(entries: Iterable[str]) -> list[str]:
    """Return a warning for each variable without a value that the local environment doesn't have either."""
    names = (each for each in entries if each and "=" not in each and each not in os.environ)
    return [f"--env has no effect: {name!r} has no value, and is not set in your environment" for name in names]


def format_missing_removal(flag: str, name: str) -> str:
    return f"{flag} has no effect: {name!r} was not found"
