"""``make bench``: runs all benchmarks, or the named ones. Report medians and ratios from an idle host."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

BENCH_DIR = Path(__file__).parent


def benchmark_names() -> list[str]:
    """Return the names of all benchmarks, one per file."""
    return sorted(path.stem for path in BENCH_DIR.glob("*.py") if not path.name.startswith("_"))


def main(names: list[str]) -> int:
    """Run each benchmark in its own process, and return the number that failed."""
    unknown = sorted(set(names) - set(benchmark_names()))
    if unknown:
        sys.stderr.write(f"no bench called {', '.join(unknown)}; there are {', '.join(benchmark_names())}\n")
        return 2
    failed = 0
    # `scaling` runs the benchmarks whose names start with `scaling_`.
    for name in names or [each for each in benchmark_names() if not each.startswith("scaling_")]:
        load = os.getloadavg()[0]
        sys.stdout.write(f"\n== {name} (load {load:.2f}{', not quiet' if load > 1 else ''})\n")
        sys.stdout.flush()
        failed += subprocess.run([sys.executable, "-m", f"tests.bench.{name}"], check=False).returncode != 0
    return failed


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
