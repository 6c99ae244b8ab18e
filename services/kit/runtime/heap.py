"""Returns unused memory to the operating system. Both functions do nothing without glibc.

The C library retains freed memory for reuse, and automatically releases only the free space at the end of its heap. One
small allocation near the end can therefore keep hundreds of free megabytes from being released.
"""

from __future__ import annotations

import ctypes

_C_LIBRARY = ctypes.CDLL(None)
_M_ARENA_MAX = -8


def trim_memory() -> None:
    """Release the free memory between live allocations."""
    if hasattr(_C_LIBRARY, "malloc_trim"):
        _C_LIBRARY.malloc_trim(0)


def share_heap_between_threads() -> None:
    """Make all threads allocate from the main heap. Call this before the first thread starts.

    Otherwise, each thread has its own arena, and ``trim_memory`` doesn't release the free space at an arena's end. A
    thread that once copied a file would keep its buffers.
    """
    if hasattr(_C_LIBRARY, "mallopt"):
        _C_LIBRARY.mallopt(_M_ARENA_MAX, 1)
