"""Drops the static server's root privileges.

The server starts as root if its service has no isolation. No module can be imported after the switch, so this module
loads those that the server would otherwise load on first use.
"""

from __future__ import annotations

import os
from importlib import import_module
from pathlib import Path
from typing import Final

from swarmbus.addons.loopback_server import USER
from swarmbus.addons.static_site.files import StaticSite
from swarmbus.kit.runtime.host.process_capabilities import can_switch_users

_LATE_IMPORTS: Final = ("ast", "concurrent.futures.thread", "gzip", "hashlib", "signal", "traceback", "unicodedata")


def drop_root_privileges(site: StaticSite, app_directory: str) -> StaticSite:
    """If this process is root, restrict it to the site's files, and return the site as the process then sees it.

    The files get a new owner, so this applies only within ``app_directory``, which is a task's own copy.
    """
    is_task_copy = bool(app_directory) and site.root.is_relative_to(os.path.realpath(app_directory))
    if os.geteuid() or not is_task_copy or not can_switch_users():
        return site
    for name in _LATE_IMPORTS:
        # Access the module's attributes to force it to load now, because swarmctl otherwise loads modules on first use.
        vars(import_module(name))
    try:
        os.chroot(site.root)
    except PermissionError:
        return site
    os.chdir("/")
    for folder, _, files in os.walk("/"):
        for path in (folder, *(os.path.join(folder, each) for each in files)):
            os.chown(path, USER, USER, follow_symlinks=False)
    os.setgroups(())
    os.setgid(USER)
    os.setuid(USER)
    return site._replace(root=Path("/"))
