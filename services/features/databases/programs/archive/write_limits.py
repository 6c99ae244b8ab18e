"""Starts programs that can write to only one directory, with Landlock, which needs no privileges and no namespace."""

from __future__ import annotations

import os
import struct
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from swarmbus.kit import portable
from swarmbus.kit.runtime.log import Log

_CREATE_RULESET: Final = 444
_ADD_RULE: Final = 445
_RESTRICT_SELF: Final = 446
_GET_VERSION: Final = 1
_PATH_BENEATH: Final = 1
_PR_SET_NO_NEW_PRIVS: Final = 38
_WRITE_FILE: Final = 1 << 1
_ACCESS_BY_VERSION: Final = (_WRITE_FILE | 0x1FF0, 1 << 13, 1 << 14)
"""Version 1 controls writing, creating, and deleting. Version 2 adds moving, and version 3 adds truncating."""
_log = Log("restore")


def start_with_write_limit[ResultT](directory: Path, start: Callable[[], ResultT]) -> ResultT:
    """Call ``start`` in a restricted thread, whose children inherit the limit. Without Landlock, there is no limit."""

    def run() -> ResultT:
        try:
            _restrict_thread(directory)
        except OSError as error:
            _log.warning("cannot limit the test server's write access with Landlock", error=str(error))
        return start()

    with ThreadPoolExecutor(1) as thread:
        return thread.submit(run).result()


def _restrict_thread(directory: Path) -> None:
    access = sum(_ACCESS_BY_VERSION[: portable.call_libc("syscall", _CREATE_RULESET, 0, 0, _GET_VERSION)])
    with ExitStack() as stack:
        attributes = struct.pack("=Q", access)
        stack.callback(
            os.close, ruleset := portable.call_libc("syscall", _CREATE_RULESET, attributes, len(attributes), 0)
        )
        for path, allowed in ((directory, access), (Path(os.devnull), _WRITE_FILE)):
            stack.callback(os.close, descriptor := os.open(path, portable.O_PATH))
            portable.call_libc("syscall", _ADD_RULE, ruleset, _PATH_BENEATH, struct.pack("=Qi", allowed, descriptor), 0)
        portable.call_libc("prctl", _PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)
        portable.call_libc("syscall", _RESTRICT_SELF, ruleset, 0)
