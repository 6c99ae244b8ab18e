"""Runs ``swarmctl volume test-restore`` on a real node, for a service that finds its data in every documented way."""

from __future__ import annotations

import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.support.nodes.swarm import Swarm, run_swarmctl
from tests.support.third_party.restic_repository import use_cheap_keys
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.ci,
    pytest.mark.timeout(600),
    pytest.mark.skipif(shutil.which("restic") is None, reason="restic is not installed"),
    pytest.mark.skipif(shutil.which("bwrap") is None, reason="bubblewrap is not installed"),
]
FILE = "{{.Service.Name}}-{{.Task.Slot}}"


@pytest.mark.parametrize("victim", ["dispatcher", "runner"])
def test_restore_test_gives_native_process_restored_data_under_every_name(tmp_path: Path, victim: str) -> None:
    with Swarm(tmp_path / "swarm", use_cheap_keys(tmp_path)) as swarm:
        node = swarm.start("n1")
        live = node.state_dir / "worker/volumes/shop_data-1"
        (tmp_path / "path").write_text('{{.Task.Volume "data"}}/' + FILE)
        node.swarmctl("config", "create", "--template-driver", "golang", "path", str(tmp_path / "path"))
        script = (
            f'set -e; echo variable >> $SWARMBUS_VOLUME_DATA/{FILE}; echo config >> "$(cat $SWARMBUS_CONFIGS_DIR/path)"; '
            f"echo literal >> {live}/{FILE}; echo cached >> $SWARMBUS_VOLUME_CACHE/log; exec sleep 1000"
        )
        node.swarmctl(
            "service", "create", "--name", "db", "--driver", "process", "--isolation", "none", "--config", "path",
            "--label", "com.docker.stack.namespace=shop",
            "--mount", "type=volume,source=shop_data-{{.Task.Slot}},target=/data",
            "--mount", "type=volume,source=shop_cache,target=/cache", "--", "sh", "-c", script,
        )  # fmt: skip  # related arguments share a line
        wait_until(lambda: node.swarmctl("volume", "ls").count("yes") == 2, "the volumes are pinned")
        wait_until((live.with_name("shop_cache") / "log").exists, "the task has written its data")
        volume = ("-s", node.control_socket, "volume")
        backup = run_swarmctl(*volume, "backup", live.name, "--to", f"n1:{tmp_path}/backups", timeout_s=120.0)
        assert backup.returncode == 0, backup.stderr
        check = "[ $(wc -l < /data/db-1) = 6 ] && [ $(wc -l < $SWARMBUS_VOLUME_CACHE/log) = 1 ]"
        with ThreadPoolExecutor(1) as pool:
            command = pool.submit(run_swarmctl, *volume, "test-restore", live.name, "--check", check, timeout_s=200.0)
            wait_until(lambda: "step: running db" in node.swarmctl("why"), "the copy starts", timeout_s=120.0)
            node.kill_process(victim)  # Its successor must finish the test.
            done = command.result()
        assert done.returncode == 0, done.stderr
        assert "succeeded" in node.swarmctl("operation", "ls")
        assert "drill" not in node.swarmctl("service", "ls")
        assert (live / "db-1").read_text().split() == ["variable", "config", "literal"]
        assert live.with_name("shop_cache").joinpath("log").read_text() == "cached\n"
