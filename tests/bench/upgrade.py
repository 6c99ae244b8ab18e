"""Measures the effect on clients while `swarmctl node upgrade` upgrades five nodes from the previous version.

    python -m tests.bench.upgrade [managers workers]

Requires root, PostgreSQL, and the Git history. The previous version deploys a website, and PostgreSQL on a pinned
volume. Each node receives HTTP requests and numbered rows, on both new and persistent connections. No request or
connection may fail, no acknowledged row may be lost, and no task may be replaced.
"""

from __future__ import annotations

import sys
import tempfile
from pathlib import Path

from tests.support.clients.http_load import PAUSE_S
from tests.support.nodes.installed_nodes import PREVIOUS_COMMIT, export_previous_release, mark_as_older
from tests.support.nodes.loaded_upgrade import CAN_RUN, REQUIREMENTS, upgrade_under_load


def main(managers: int = 3, workers: int = 2) -> int:
    """Print the results, and return the number of failures, lost rows, and replaced tasks."""
    if not CAN_RUN:
        sys.exit(REQUIREMENTS)
    with tempfile.TemporaryDirectory(prefix="sb-") as directory:
        previous = Path(directory)
        if error := export_previous_release(previous, PREVIOUS_COMMIT):
            sys.exit(f"needs commit {PREVIOUS_COMMIT}, so run `git fetch --unshallow`: {error}")
        mark_as_older(previous / "swarmbus")  # Right after a release, the checkout has the same code.
        result = upgrade_under_load(previous, managers=managers, workers=workers, pause_s=PAUSE_S)
    requests, rows = result.requests, result.rows
    errors = requests.response_count - requests.responses["v1"]
    print(f"{managers + workers} nodes upgraded from {PREVIOUS_COMMIT} in {result.duration_s:.0f} s")
    print(f"HTTP requests: {requests.responses['v1']:,} succeeded, {len(requests.failures) + errors} failed")
    print(f"slowest response: {requests.slowest_s:.2f} s")
    print(f"new database connections: {rows.connection_count:,} opened, {len(rows.failures)} failed")
    print(f"persistent database connections: {managers + workers} in use, {len(rows.resets)} resets")
    print(f"rows: {len(rows.acknowledged):,} acknowledged, {len(result.lost_rows)} lost")
    print(f"tasks: {len(result.replaced_tasks)} of {result.task_count} replaced")
    failures = (requests.failures, rows.failures, rows.resets)
    for failure in (each for kind in failures for each in kind[:10]):
        print(f"  {failure}")
    return errors + sum(map(len, failures)) + len(result.lost_rows) + len(result.replaced_tasks)


if __name__ == "__main__":
    sys.exit(main(*(int(argument) for argument in sys.argv[1:])) != 0)
