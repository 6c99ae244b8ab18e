"""Tests that repeated builds on a node reuse their packages, and that its cache doesn't grow."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest

from swarmbus.cli.swarmctl import main
from tests.support.inputs.source_apps import write_files
from tests.support.nodes.build_cluster import build_cluster
from tests.support.waiting import wait_until

pytestmark = pytest.mark.timeout(900)
OUTPUT_BYTES = 4 << 20
PACKAGE = {"name": "shop", "dependencies": {"ms": "2.1.3"}}
FILES = {
    "package.json": json.dumps(PACKAGE),
    "package-lock.json": json.dumps(
        {"lockfileVersion": 3, "packages": {"": PACKAGE, "node_modules/ms": {"version": "2.1.3"}}}
    ),
    "build.sh": f"""test -f node_modules/ms/index.js
        yes | head -c {OUTPUT_BYTES} > output
        echo "$(cat page.txt): $(ls /cache/xdg/swarmbus/builds | wc -l) builds, $(du -sb /cache | cut -f1) bytes"
    """,
}
STACK = """services:
  web:
    x-driver: process
    command: [python3, -m, http.server]
    environment: {GREETING: "%d"}
    build: {context: ., x-command: sh -e build.sh}
    deploy: {replicas: 0}
"""


def test_thirty_commits_install_packages_once_within_cache_limit(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    with build_cluster(tmp_path) as cluster:

        def swarmctl(*args: str) -> str:
            code, printed = main(["--socket", cluster.node.control_socket, *args]), capfd.readouterr()
            assert code == 0, printed
            return printed.out

        sizes = []
        for commit in range(30):
            # As in a push, each commit has a new directory and new modification times.
            files = FILES | {"page.txt": f"commit {commit}", "stack.yaml": STACK % commit}
            file = write_files(tmp_path / f"checkout-{commit}", files) / "stack.yaml"
            swarmctl("stack", "deploy", "--build=cluster", "--stable=0s", f"--compose-file={file}", "shop")
            log = swarmctl("logs", "--build", "shop")
            assert ("building: npm ci" in log) == (commit == 0), log
            assert "versions of Node.js" in log
            found = re.search(rf"commit {commit}: {min(commit, 1)} builds, (\d+) bytes", log)
            assert found, log
            sizes.append(int(found[1]))
        assert max(sizes) < sizes[1] + OUTPUT_BYTES // 4
        assert "commit 24:" in swarmctl("logs", "--build", "--release=25", "shop")
        caches = cluster.node.state_dir / "worker/build-caches"
        wait_until(lambda: any(caches.iterdir()), "the node retains the cache")
        assert sum(each.stat().st_blocks * 512 for each in caches.iterdir()) < sizes[1] + 15 * OUTPUT_BYTES
