"""An upgrade installs the programs that the earlier version lacked."""

from __future__ import annotations

import os
import shutil
import tomllib
from contextlib import nullcontext
from pathlib import Path

import pytest

from swarmbus.operations.provision import remote_install
from swarmbus.operations.upgrade import remote_upgrade
from tests.support.paths import ROOT


def test_upgrade_links_every_script_of_package(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    installed, links = tmp_path / "swarmbus", tmp_path / "links"
    (installed / "bin").mkdir(parents=True)
    (installed / "bin/swarmctl").touch(0o755)
    links.mkdir()
    (links / "swarmctl").symlink_to(installed / "bin/swarmctl")
    staging = shutil.copytree(installed, tmp_path / "staging")
    monkeypatch.setattr(remote_upgrade, "stage_installation", lambda *_: nullcontext((staging, "")))
    for module in remote_install, remote_upgrade:
        monkeypatch.setattr(module, "get_link_dir", lambda: links)
    remote_upgrade.install_release(installed, tmp_path / "old", {})
    scripts = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["scripts"]
    assert {each.name for each in links.iterdir() if os.access(each, os.X_OK)} == scripts.keys()
    assert scripts["git-remote-swarmbus"].replace(":", " import ") in (links / "git-remote-swarmbus").read_text()
