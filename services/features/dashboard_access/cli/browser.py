"""Opens a link in the user's graphical browser."""

from __future__ import annotations

import html
import os
import shutil
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path

_TEXT_BROWSERS = frozenset({"www-browser", "links", "links2", "elinks", "lynx", "w3m", "browsh"})


def select_browser(environment: Mapping[str, str], platform: str = sys.platform) -> str:
    """Return the program that opens links, or an empty string if the user couldn't see its window."""
    if "SUDO_UID" in environment:  # A browser must not run as another user on this user's display.
        return ""
    # An editor's remote terminal sets BROWSER to a program that opens the link on the user's computer.
    chosen = environment.get("BROWSER", "").partition(os.pathsep)[0]
    if chosen and Path(chosen).name not in _TEXT_BROWSERS and shutil.which(chosen):
        return chosen
    if "SSH_CONNECTION" in environment:
        return ""
    if platform == "darwin":
        return "open"
    return "xdg-open" if environment.get("DISPLAY") or environment.get("WAYLAND_DISPLAY") else ""


def write_redirect_page(directory: Path, link: str) -> str:
    """Return the address of a private file that leads to a link, which keeps the link out of the process list."""
    path = directory / "dashboard.html"
    path.touch(mode=0o600)
    path.write_text(f'<!doctype html><meta http-equiv="refresh" content="0;url={html.escape(link)}">\n')
    return path.as_uri()


def start_browser(program: str, address: str) -> bool:
    """Start a browser that has no terminal and outlives this command. Return whether the program started."""
    try:
        subprocess.Popen(
            (program, address),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )
    except OSError:
        return False
    return True
