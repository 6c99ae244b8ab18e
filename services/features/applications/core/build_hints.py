"""Formats the commands in the hints of a detection or a build, so that each one is a complete line to paste.

A deployment describes itself with ``hints_for_app`` and ``retrying_with``. The description is in context variables,
which ``asyncio.to_thread`` passes on, because almost every step of a build can produce a hint.
"""

from __future__ import annotations

import shlex
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

_APP: Final[ContextVar[tuple[str, str] | None]] = ContextVar("app", default=None)
_RETRY: Final[ContextVar[Callable[[], str] | None]] = ContextVar("retry", default=None)
_NESTED: Final[ContextVar[Callable[[str], str] | None]] = ContextVar("nested", default=None)


@contextmanager
def hints_for_app(name: str, deploy_command: str) -> Iterator[None]:
    """Set the application's name, and the command that deploys it, which is empty if it is unknown."""
    token = _APP.set((name, deploy_command))
    try:
        yield
    finally:
        _APP.reset(token)


@contextmanager
def retrying_with(
    format_command: Callable[[], str], format_nested: Callable[[str], str] | None = None
) -> Iterator[None]:
    """Set the functions that return the command that repeats a failed deployment, and that for a subdirectory."""
    token, nested = _RETRY.set(format_command), _NESTED.set(format_nested or _NESTED.get())
    try:
        yield
    finally:
        _RETRY.reset(token)
        _NESTED.reset(nested)


def format_subdirectory_command(name: str) -> str:
    format_nested = _NESTED.get()
    return format_nested(name) if format_nested else f"cd {shlex.quote(name)} && {format_retry_command()}"


def format_retry_command(default: str = "swarmctl deploy") -> str:
    format_command = _RETRY.get()
    return default if format_command is None else format_command()


def format_env_hint(arguments: str, *, subcommand: str = "set", has_failed: bool = True) -> str:
    """Return the step that changes variables and deploys again. The caller quotes ``arguments`` for a shell."""
    if (app := _APP.get()) is None:
        return f"run `swarmctl env {subcommand} APP {arguments}`"
    name, deploy = app
    command = f"swarmctl env {subcommand} {shlex.quote(name)} {arguments}"
    if not deploy:
        return f"run `{command}`, and deploy again"
    return f"run `{command} && {format_retry_command(deploy) if has_failed else deploy}`"
