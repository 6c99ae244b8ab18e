"""Startup time of swarmctl: ``python -m tests.bench.cli [OTHER_CHECKOUT]``.

Each figure covers a whole command, including the interpreter: the median wall-clock time, and the median and lowest CPU
time, which a busy host changes less. With another checkout, runs of the two alternate, and the last column has the
ratios of their medians. The control server runs in this process without Raft and has one service, so only swarmctl is
measured. Both checkouts are compiled first, as they are after an installation. The row for the libraries is the least
that a command can take.
"""

from __future__ import annotations

import argparse
import compileall
import os
import resource
import subprocess
import sys
import tempfile
import time
from contextlib import closing
from pathlib import Path
from statistics import median

from swarmbus import BlockingClient, service_spec
from tests.support.fakes.control_server import ServedSocket

SWARMCTL = "from swarmbus.cli.swarmctl import command; command()"
LIBRARIES = "import gc, os; gc.disable(); import argparse, asyncio, msgpack, msgspec, zmq; os._exit(0)"
ROOT = Path(__file__).parents[2]
COMMANDS = (
    "--help",
    "service create --help",
    "version",
    "service ls",
    "service ps web",
    "node ls",
    "logs web",
    "why web",
)


def measure(checkout: Path, program: str, arguments: str, socket: str) -> tuple[float, float]:
    """Return the wall-clock time and the CPU time of one run, in milliseconds."""
    command = [sys.executable, "-P", "-c", program, *arguments.split()]
    environment = {**os.environ, "SWARM_SOCKET": socket, "PYTHONPATH": str(checkout)}
    start, before = time.perf_counter(), _cpu_time_s()
    subprocess.run(command, env=environment, check=True, capture_output=True)
    return (time.perf_counter() - start) * 1000, (_cpu_time_s() - before) * 1000


def _cpu_time_s() -> float:
    used = resource.getrusage(resource.RUSAGE_CHILDREN)
    return used.ru_utime + used.ru_stime


def main() -> None:
    """Print a row for each command."""
    parser = argparse.ArgumentParser(description="Measure the startup time of swarmctl.")
    parser.add_argument("other", nargs="?", type=Path, help="another checkout to compare with")
    parser.add_argument("--rounds", type=int, default=15, help="runs per command and checkout (default 15)")
    parser.add_argument("--command", action="append", help="measure this command instead of the default ones")
    flags = parser.parse_args()
    checkouts = [ROOT] if flags.other is None else [ROOT, flags.other.resolve()]
    for checkout in checkouts:
        if not (checkout / "swarmbus").is_dir():
            parser.error(f"{checkout} is not a checkout of swarmbus")
        compileall.compile_dir(checkout / "services", quiet=1)
    programs = [("Python alone", "pass", ""), ("libraries alone", LIBRARIES, "")]
    programs += ((arguments, SWARMCTL, arguments) for arguments in flags.command or COMMANDS)
    with tempfile.TemporaryDirectory() as directory, closing(ServedSocket(Path(directory) / "control.sock")) as served:
        with BlockingClient(served.path) as client:
            client.services.create(service_spec("web", command=["true"]))
        for name, program, arguments in programs:
            rounds = [
                [measure(each, program, arguments, served.path) for each in checkouts] for _ in range(flags.rounds)
            ]
            row, medians = f"{name:<22}", []
            for runs in zip(*rounds, strict=True):
                wall, cpu = zip(*runs, strict=True)
                medians.append((median(wall), median(cpu)))
                row += f" | wall {median(wall):6.1f} ms, CPU {median(cpu):6.1f} ms (lowest {min(cpu):6.1f})"
            if flags.other:
                wall_ratio, cpu_ratio = (own / other for own, other in zip(*medians, strict=True))
                row += f" | ratio: wall {wall_ratio:.2f}, CPU {cpu_ratio:.2f}"
            print(row)


if __name__ == "__main__":
    main()
