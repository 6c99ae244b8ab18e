"""Runs an image server: ``python -m swarmbus.addons.images ENGINES NODES [OTHERS]``, where each argument is a port.

Without OTHERS, it serves the images of stacks. ``swarmctl image serve`` and ``serve-stacks`` replace themselves with this
program, which is nearly always idle, and therefore loads as little code as possible.
"""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

_UNUSED_MODULES: dict[str, Any] = dict.fromkeys(("ssl", "bz2", "lzma", "typing_extensions"))
"""The optional imports of http.client, shutil, and msgspec. None in ``sys.modules`` makes a module unavailable."""


def main(engines: int, nodes: int, others: int | None = None) -> None:
    sys.modules.update(_UNUSED_MODULES)
    from swarmbus.addons.images import server, stack_store, store  # noqa: PLC0415 - must follow the line above
    from swarmbus.kit.runtime import clock, heap  # noqa: PLC0415

    heap.share_heap_between_threads()
    if others is None:
        server.serve_stacks(stack_store.locate_store(), clock.SystemClock(), engines=engines, nodes=nodes)
    else:
        server.serve(store.store_for_task(Path.cwd()), clock.SystemClock(), engines=engines, nodes=nodes, others=others)


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
