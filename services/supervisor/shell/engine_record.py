"""Records the address of the container engine that the node last used, in ``run/engine-addr``.

``supervisor down --tasks`` and ``supervisor leave`` read it, so that they can stop the node's containers without being
given the options of ``supervisor up``.
"""

from __future__ import annotations

from swarmbus.kit.runtime.files import write_atomic
from swarmbus.kit.runtime.log import Log
from swarmbus.supervisor.config import NodeSettings

FILE_NAME = "engine-addr"


def read_last_engine_address(settings: NodeSettings) -> str:
    """Return the recorded address, or an empty string if there is none."""
    try:
        return (settings.run_dir / FILE_NAME).read_text(errors="surrogateescape")
    except FileNotFoundError:
        return ""


def save_engine_address(settings: NodeSettings) -> None:
    """Record the address if it has changed. A full disk doesn't prevent the node from starting."""
    try:
        if read_last_engine_address(settings) != settings.engine_addr:
            write_atomic(settings.run_dir / FILE_NAME, settings.engine_addr.encode(errors="surrogateescape"))
    except OSError as error:
        Log("supervisor").warning("failed to record container engine address", cause=str(error))
