"""swarmbus: cluster orchestration as separate processes on a ZeroMQ bus.

Each subdirectory that has a ``__main__.py`` is a process. The public API (``from swarmbus import Client``) is defined
in ``public.py``, which node processes don't import.
"""

# Type checkers treat this name as true. It isn't imported from `typing`, because that would slow every process's
# startup.
TYPE_CHECKING = False
if TYPE_CHECKING:
    from swarmbus.public import *  # noqa: F403

VERSION = "0.6.0.dev0"
"""The product version. The package metadata reads it from here."""


def __getattr__(name: str) -> object:
    if name.startswith("__") and name != "__all__":
        raise AttributeError(name)
    from importlib import import_module  # noqa: PLC0415

    try:
        return getattr(import_module("swarmbus.public"), name)
    except AttributeError:
        raise AttributeError(f"module 'swarmbus' has no attribute {name!r}", name=name) from None
