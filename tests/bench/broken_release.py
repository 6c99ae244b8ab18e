"""Measures the failed requests and the duration of a release whose start page returns 500.

    python -m tests.bench.broken_release

One node in a network namespace runs a native process. A client sends a request every 10 ms, each on a new connection.
With start-first, the check has a deadline of 10 seconds.
"""

from __future__ import annotations

import tempfile
import time
from pathlib import Path

from tests.support.hosts.netns import BridgedHosts
from tests.support.nodes.released_site import ReleasedSite
from tests.support.nodes.swarm import Swarm


def main() -> None:
    """Print the figures."""
    for order in "start-first", "stop-first":
        with (
            tempfile.TemporaryDirectory(prefix="sbr-") as temporary,
            BridgedHosts(1) as hosts,
            Swarm(Path(temporary)) as swarm,
        ):
            site = ReleasedSite(hosts, swarm, Path(temporary) / "site", order)
            site.deploy("'v1'")
            with site.visit() as responses:
                started_at = time.monotonic()
                site.deploy("typo", code=1)
                took_s = time.monotonic() - started_at
            print(f"{order}: {responses[None]} of {responses.total()} requests failed; the release took {took_s:.1f} s")


if __name__ == "__main__":
    main()
