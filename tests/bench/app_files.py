"""Times the release of an application with a given number of uploaded files.

python -m tests.bench.app_files [FILES…]
"""

from __future__ import annotations

import statistics
import sys
import time
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.process.applications.test_app_commands import DEPLOY, App
from tests.support.nodes.swarm import Swarm

RELEASES = 5
UPLOAD = "mkdir -p media; cd media; seq {} | xargs touch; sync"


def main(counts: list[int]) -> None:
    with TemporaryDirectory() as temporary, Swarm(Path(temporary)) as swarm:
        (directory := Path(temporary, "shop")).mkdir()
        (directory / "media").mkdir()
        (directory / "Procfile").write_text("worker: exec sleep 100000\n")
        (directory / "media/logo").touch()
        app = App(swarm.start("n1"), directory)
        app.swarmctl(*DEPLOY)
        for count in counts:
            app.swarmctl("exec", "shop_worker", "sh", "-c", UPLOAD.format(count))
            durations = []
            for release in range(RELEASES):
                (directory / "media/logo").write_text(f"{count} {release}")
                started = time.monotonic()
                app.swarmctl(*DEPLOY)
                durations.append(time.monotonic() - started)
            print(f"{count:>9,} files: {statistics.median(durations):.2f} s per release")


if __name__ == "__main__":
    main([int(each) for each in sys.argv[1:]] or [1_000, 200_000])
