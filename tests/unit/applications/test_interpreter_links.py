"""Tests that the copy of an interpreter has no link that a node would reject."""

from __future__ import annotations

import shutil
from pathlib import Path

from swarmbus.features.applications.builders.python.runtime import make_self_contained


def test_copy_of_interpreter_keeps_its_own_files_and_none_of_the_host(tmp_path: Path) -> None:
    source, tree = tmp_path / "python", tmp_path / "copy"
    (source / "ssl").mkdir(parents=True)
    (source / "ssl/cacert.pem").write_text("roots")
    (tmp_path / "openssl.cnf").write_text("the host's")
    links = {"relative": "cacert.pem", "absolute": source / "ssl/cacert.pem"}
    for name, target in (links | {"host": tmp_path / "openssl.cnf", "parent": "../../openssl.cnf"}).items():
        (source / "ssl" / name).symlink_to(target)
    shutil.copytree(source, tree, symlinks=True)
    make_self_contained(tree, source)
    assert {each.name: str(each.readlink()) for each in tree.glob("ssl/*") if each.is_symlink()} == dict.fromkeys(
        links, "cacert.pem"
    )
