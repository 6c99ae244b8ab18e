"""Measures how often three idle managers change leaders on a host with other CPU load.

    python -m tests.bench.busy_machine [minutes] [number of CPU-bound processes]

Each change briefly blocks writes. The benchmark uses real processes and the default timeouts.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

from tests.support.nodes.swarm import Swarm

LED = re.compile(r"leader changed leader=\S+ term=(\d+)")


def main(minutes: float, load: int) -> None:
    """Print the number of leader changes."""
    with (
        tempfile.TemporaryDirectory(prefix="swb") as directory,
        Swarm(Path(directory) / "swarm") as swarm,
        ExitStack() as stack,
    ):
        swarm.start("a")
        nodes = [swarm.nodes["a"], *(swarm.join(name, role="manager") for name in "bc")]
        for _ in range(load):
            other = subprocess.Popen([sys.executable, "-c", "while True: pass"])
            stack.callback(other.wait)
            stack.callback(other.kill)
        print(f"{os.cpu_count()} CPUs, {load} busy-looping processes, {minutes:g} minutes", flush=True)
        time.sleep(minutes * 60)
        terms = {int(found[1]) for node in nodes for line in node.lines if (found := LED.search(line))}
        print(f"{max(terms) - min(terms)} leader changes; final load average {os.getloadavg()[0]:.0f}")


if __name__ == "__main__":
    given = [float(each) for each in sys.argv[1:]]
    main(given[0] if given else 20.0, int(given[1]) if len(given) > 1 else 15)
