"""Keeps the old names of the public API and the driver contract working.

Each old name is declared here with its replacement, as ``old="new"``. Using it emits a DeprecationWarning that names
the replacement. Old names don't appear in signatures, type annotations, the docs, or the ``dir()`` of a module or an
instance.
"""

from __future__ import annotations

import sys
import warnings
from collections.abc import Callable
from functools import wraps
from typing import Any, TypeVar

TargetT = TypeVar("TargetT", bound=Callable[..., Any])


def warn_old_name(old: str, new: str) -> None:
    """Emit a DeprecationWarning that is attributed to the nearest caller outside this package."""
    frame, level = sys._getframe(), 1
    while frame.f_back is not None and frame.f_globals.get("__name__", "").partition(".")[0] == "swarmbus":
        frame, level = frame.f_back, level + 1
    warnings.warn(f"{old!r} is deprecated; use {new!r}", DeprecationWarning, stacklevel=level)


def old_names(**names: str) -> Callable[[TargetT], TargetT]:
    """Return a decorator that adds old names for a class's attributes, or for a coroutine function's keywords."""

    def decorate(target: Any) -> Any:
        if isinstance(target, type):
            for old, new in names.items():
                setattr(target, old, _OldAttribute(old, new))
            setattr(target, "__dir__", lambda self: set(object.__dir__(self)) - set(names))  # noqa: B010
            decorated: Any = target
        else:

            @wraps(target)
            async def decorated(*arguments: Any, **options: Any) -> Any:
                return await target(*arguments, **rename_keywords(decorated, options))

        decorated._old_names = names
        return decorated

    return decorate


def get_old_names(target: object) -> dict[str, str]:
    """Return the names that ``old_names`` added to a class or function."""
    return getattr(target, "_old_names", {})


def rename_keywords(function: Callable[..., Any], options: dict[str, Any]) -> dict[str, Any]:
    """Replace a function's old keywords in ``options``. Raises TypeError if a keyword is given under both names."""
    for old, new in get_old_names(function).items():
        if old in options:
            if new in options:
                raise TypeError(f"{function.__qualname__}() got both {new!r} and its alias {old!r}")
            warn_old_name(old, new)
            options[new] = options.pop(old)
    return options


def add_old_module_names(module_name: str, /, **names: str) -> None:
    """Add old names for a module's attributes. Call this at the end of the module.

    An old name returns the same object as the new one, so ``except`` and ``isinstance`` treat them alike. It is
    appended to the module's ``__all__``, if there is one, because ``import *`` must still provide it.
    """
    namespace = vars(sys.modules[module_name])
    fallback = namespace.get("__getattr__")

    def get_attribute(name: str) -> object:
        if name in names:
            warn_old_name(name, names[name])
            return namespace[names[name]]
        if fallback is None:
            raise AttributeError(f"module {module_name!r} has no attribute {name!r}")
        return fallback(name)

    namespace.update(__getattr__=get_attribute, _old_names=names)
    namespace.get("__all__", []).extend(names)


class _OldAttribute:
    """A deprecated name of another attribute."""

    def __init__(self, old: str, new: str) -> None:
        self._old, self._new = old, new

    def __get__(self, instance: object, owner: type) -> object:
        if instance is None:  # Don't warn, because tools such as help() read every attribute of a class.
            return getattr(owner, self._new)
        warn_old_name(self._old, self._new)
        return getattr(instance, self._new)
