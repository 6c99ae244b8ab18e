"""Computes a checksum of the source files of taskd (the task supervisor daemon), so an agent can detect an old version."""

from __future__ import annotations

import binascii
import os


def compute_source_checksum() -> int:
    """Return the checksum of taskd's sources as they are on disk now."""
    checksum = 0
    directory = os.path.dirname(os.path.abspath(__file__))
    for name in sorted(name for name in os.listdir(directory) if name.endswith(".py")):
        with open(f"{directory}/{name}", "rb") as file:
            checksum = binascii.crc32(file.read(), checksum)
    return checksum
