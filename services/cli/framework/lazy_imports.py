"""Defers the import of modules that few commands use. Importing them would take half of a command's startup time.

``swarmctl`` imports this module before any module that imports them. Modules that are already loaded are unaffected.
"""

import importlib
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from types import ModuleType

LAZY_MODULES = (
    *("asyncio", "base64", "json", "random", "shlex", "textwrap"),
    *("msgspec.inspect", "msgspec.json", "msgspec.toml", "msgspec.yaml"),
    *("swarmbus.client.watch", "swarmbus.client.log_lines"),
    *("swarmbus.kit.messages.diagnosis", "swarmbus.kit.messages.logs", "swarmbus.kit.messages.rebalance"),
)


@contextmanager
def _substitute_module(module: str, placeholder: ModuleType | None) -> Iterator[None]:
    """Temporarily substitute a module, or block its import with None. Does nothing if it is already loaded."""
    if module in sys.modules:
        yield
        return
    sys.modules[module] = placeholder  # type: ignore[assignment]  # None makes the import fail
    try:
        yield
    finally:
        del sys.modules[module]


def _load_when_used(module: str, **shortcuts: object) -> None:
    """Replace a module with a placeholder that imports it on the first access to an attribute not in ``shortcuts``."""
    if module in sys.modules:
        return
    placeholder = ModuleType(module)

    def load(name: str) -> object:
        # Remove the lazy placeholder from sys.modules, unless the real module has already replaced it.
        if sys.modules.get(module) is placeholder:
            del sys.modules[module]
        # Block ssl, which asyncio doesn't need for the local sockets that commands use.
        with _substitute_module("ssl", None):
            real = importlib.import_module(module)
        vars(placeholder).update(vars(real))
        return getattr(real, name)

    vars(placeholder).update(shortcuts, __getattr__=load)
    sys.modules[module] = placeholder


for _module in LAZY_MODULES:
    _load_when_used(_module)
_load_when_used("pickle", DEFAULT_PROTOCOL=4)  # pyzmq reads this constant for send_pyobj, which swarmbus never calls.
# Provide these two functions without loading the platform module, because uuid and pyzmq call them at import time.
_load_when_used("platform", system=lambda: os.uname().sysname, python_implementation=lambda: "CPython")
with _substitute_module("typing_extensions", None):  # Block typing_extensions, because msgspec works without it.
    importlib.import_module("msgspec")
