"""Measures the effect on clients while `swarmctl node upgrade` upgrades five nodes from the previous version.

    python -m tests.bench.upgrade [workers]

Requires root, `make test-deps`, and the Git history. The previous version deploys an application from source, with a
highly available database. Each node receives HTTP requests, which commit two rows each. The load continues through an
update of the database, a deployment, a rollback, and a change of a variable. Commands are logged to stderr.
"""

from __future__ import annotations

import sys
import tempfile
from pathlib import Path

from tests.support.nodes.installed_nodes import PREVIOUS_COMMIT
from tests.support.nodes.loaded_upgrade import MANAGERS, prepare_previous_version, upgrade_under_load

PAUSE_S = 0.2
"""Each request makes PostgreSQL fork, so more load would leave a small host no CPU time for the upgrade."""


def main(workers: int = 2) -> int:
    """Print the results, and return the number of requests that failed or lost a row."""
    with tempfile.TemporaryDirectory(prefix="sb-") as directory:
        if reason := prepare_previous_version(Path(directory)):
            sys.exit(reason)
        result = upgrade_under_load(Path(directory), workers=workers, pause_s=PAUSE_S)
    print(f"{MANAGERS + workers} nodes, installed from {PREVIOUS_COMMIT}")
    for step in result.steps:
        print(f"swarmctl {step.command}: {step.duration_s:.0f} s, {step.replaced_tasks.total()} tasks replaced")
        print(f"  requests: {step.succeeded:,} succeeded, {len(step.failures)} failed, slowest {step.slowest_s:.2f} s")
        print(f"  requests that reconnected to the database: {step.retried}")
        for failure in step.failures[:10]:
            print(f"  {failure}")
    count, failed = len(result.acknowledged), sum(len(step.failures) for step in result.steps)
    print(f"all requests: {count:,} succeeded with {2 * count:,} rows, {failed} failed")
    print(f"requests with a lost row: {len(result.lost)} in the database, {len(result.lost_in_restore)} in its restore")
    return failed + len(result.lost | result.lost_in_restore)


if __name__ == "__main__":
    sys.exit(main(*(int(argument) for argument in sys.argv[1:])) != 0)
