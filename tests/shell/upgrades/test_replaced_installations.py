"""An upgrade doesn't delete the programs of a running sandbox."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest

from swarmbus.operations.upgrade.remote_upgrade import discard


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_replaced_installation_is_deleted_only_when_no_task_has_it_mounted(tmp_path: Path) -> None:
    old, inside = tmp_path / "swarmbus.old", tmp_path / "inside"
    (old / "bin").mkdir(parents=True)
    (old / "bin/swarmctl").write_text("program")
    inside.mkdir()
    script = 'mount --bind "$0" "$1" && echo mounted && read _; cat "$1/swarmctl"'
    command = ("unshare", "--mount", "sh", "-c", script, old / "bin", inside)
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as task:
        assert task.stdout.readline() == "mounted\n"
        discard(old)
        assert not old.exists()
        assert task.communicate("\n")[0] == "program"
    discard(old)
    assert list(tmp_path.iterdir()) == [inside]
