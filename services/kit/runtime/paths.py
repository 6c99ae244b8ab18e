"""Well-known paths on a host. The gateway claims the control socket's path, and clients look for the socket there."""

from __future__ import annotations

import os


def well_known_socket() -> str:
    """Return the path of the control socket of this user's first node. The node's gateway maintains it as a symbolic
    link.

    For root, the path is ``/run/swarmbus/control.sock``. For other users, the socket is in
    ``$XDG_RUNTIME_DIR/swarmbus``, or else in ``swarmbus-<uid>`` in the temporary directory.
    """
    if os.geteuid() == 0:
        return "/run/swarmbus/control.sock"
    runtime = os.environ.get("XDG_RUNTIME_DIR", "")
    if runtime:
        return f"{runtime}/swarmbus/control.sock"
    import tempfile  # noqa: PLC0415 - slow to import, and rarely needed

    return f"{tempfile.gettempdir()}/swarmbus-{os.geteuid()}/control.sock"


def user_config_dir() -> str:
    """Return the directory in which swarmctl stores the current user's contexts."""
    return os.path.abspath(f"{os.environ.get('XDG_CONFIG_HOME') or os.path.expanduser('~/.config')}/swarmbus")
