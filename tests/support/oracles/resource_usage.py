"""Measures the memory of a node's processes and the size of its directories, without relying on the node's reports."""

from __future__ import annotations

import os
import re
from collections import Counter
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple


class ProcessUsage(NamedTuple):
    command: str
    proportional_mib: float
    anonymous_mib: float
    """The part of the proportional set size that other processes on the host don't change by mapping the same files."""
    cpu_s: float
    """Includes the children that the process has reaped."""


def measure_processes(roots: Iterable[int]) -> list[ProcessUsage]:
    """Return the usage of these processes and their descendants, largest first."""
    found, pending = dict[int, ProcessUsage](), set(roots)
    while pending:
        directory = Path(f"/proc/{(pid := pending.pop())}")
        with suppress(FileNotFoundError, ProcessLookupError):
            sizes = dict(re.findall(r"(\w+): +(\d+) kB", (directory / "smaps_rollup").read_text()))
            ticks = sum(map(int, (directory / "stat").read_text().rpartition(")")[2].split()[11:15]))
            command = " ".join((directory / "cmdline").read_text(errors="replace").replace("\0", " ").split())
            found[pid] = ProcessUsage(
                command, int(sizes["Pss"]) / 1024, int(sizes["Pss_Anon"]) / 1024, ticks / os.sysconf("SC_CLK_TCK")
            )
            for children in directory.glob("task/*/children"):
                pending |= set(map(int, children.read_text().split())) - found.keys()
    return sorted(found.values(), key=lambda each: -each.proportional_mib)


def measure_directories(root: Path) -> Counter[Path]:
    """Return the allocated bytes below each directory, by relative path. A hard link counts only at its first path."""
    sizes, seen = Counter[Path](), set[tuple[int, int]]()
    for parent, directories, files in os.walk(root):
        directories.sort()
        size = 0
        for name in (*directories, *files):
            with suppress(FileNotFoundError):
                status = Path(parent, name).lstat()
                if (status.st_dev, status.st_ino) not in seen:
                    seen.add((status.st_dev, status.st_ino))
                    size += status.st_blocks * 512
        path = Path(parent).relative_to(root)
        sizes.update(dict.fromkeys((path, *path.parents), size))
    return sizes
