"""Defines what the installation of a runtime needs from its caller."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from threading import Event

from msgspec import field

from swarmbus.kit.errors import Details, FailedPrecondition
from swarmbus.kit.model.value import FrozenStruct
from swarmbus.kit.runtime.clock import Clock


class UnsuitableHost(FailedPrecondition):
    """This host can't build for the nodes, because of its platform or a missing tool. A node may be able to."""

    def __init__(self, message: str, *, reason: str = "", is_temporary: bool = False, hint: str = "") -> None:
        super().__init__(message, Details(retry_ms=1000 * is_temporary), hint=hint)
        self.reason = reason or message.partition("\n")[0].removesuffix(":")
        """The cause in one line."""


class RuntimeRequest(FrozenStruct):
    cache: Path
    """The directory in which a language can create its own cache directory."""
    clock: Clock
    report: Callable[[str], None]
    """Prints a progress message."""
    canceled: Event = field(default_factory=Event)
    """Set when the caller is interrupted, which stops the running download or build command."""
    updates_runtimes: bool = False
    """Whether to fetch the newest patch release of each runtime, instead of reusing an installed one."""


def build_update_error(runtime: str, cause: object) -> FailedPrecondition:
    return FailedPrecondition(
        f"cannot update {runtime}: {cause}",
        hint="check your connection; to keep the installed version, deploy without --update-runtimes",
    )
