"""Stores the options of a running 0.5.0 node, which remembers none, so that ``supervisor up`` can restart it."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import chdir, suppress
from pathlib import Path

from swarmbus.kit.errors import InvalidArgument
from swarmbus.operations.upgrade.discovery import find_supervisor, read_process_cmdline
from swarmbus.operations.upgrade.remote_upgrade import find_systemd_unit, read_process_environ
from swarmbus.supervisor.config import NodeSettings
from swarmbus.supervisor.shell.stored_options import save_options


def store_running_options(state_dir: Path, load_settings: Callable[[list[str]], NodeSettings]) -> None:
    """Store what the node would remember if this version had started it. A systemd unit has its own options.

    A failure is ignored, because the next start checks the options that it gets.
    """
    process, own_variables = find_supervisor(state_dir), dict(os.environ)
    with suppress(OSError, ValueError, InvalidArgument):
        # Another user's arguments must not select the files that this process reads.
        if process is None or process.stat().st_uid != os.geteuid() or find_systemd_unit(process)[0]:
            return
        args = read_process_cmdline(process)
        try:
            os.environ.clear()
            os.environ.update(read_process_environ(process))
            with chdir(process / "cwd"):
                options = load_settings(args[args.index("up") :]).launch.to_store
        finally:
            os.environ.clear()
            os.environ.update(own_variables)
        if options is not None:
            save_options(state_dir, options)
