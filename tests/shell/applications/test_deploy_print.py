"""Tests ``swarmctl deploy --print`` without a cluster."""

from __future__ import annotations

from pathlib import Path

import pytest

from swarmbus.cli.swarmctl import main


def test_deploy_prints_stack_file_without_cluster(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "Procfile").write_text("web: ./serve\n")
    monkeypatch.chdir(tmp_path)
    deploy = ["deploy", "-s", str(tmp_path / "missing.sock"), "--name", "shop"]
    assert main([*deploy, "--print"]) == 0
    printed = capsys.readouterr()
    assert 'name: "shop"\nservices:\n  web:' in printed.out
    assert "using 1 replica" in printed.err
    assert main([*deploy, "--print", "--prune"]) != 0
    assert main(deploy) != 0
    assert capsys.readouterr().out == ""


def test_deploy_output_writes_stack_file_and_never_overwrites(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "Procfile").write_text("web: ./serve\n")
    monkeypatch.chdir(tmp_path)
    deploy = ["deploy", "-s", str(tmp_path / "missing.sock"), "--name", "shop"]
    for file, reason in (("Procfile", "already exists"), ("missing/stack.yaml", "is not writable")):
        assert main([*deploy, "--print", "--output", file]) == 2
        assert reason in capsys.readouterr().err
    assert (tmp_path / "Procfile").read_text() == "web: ./serve\n"

    assert main([*deploy, "--print", "--output", "stack.yaml"]) == 0
    assert "swarmctl app domain add" in Path("stack.yaml").read_text()
    assert capsys.readouterr().out == ""
    written = (tmp_path / "stack.yaml").read_text()
    assert 'name: "shop"\nservices:\n  web:' in written
    assert main([*deploy, "--print", "--output", "stack.yaml"]) == 2
    assert (tmp_path / "stack.yaml").read_text() == written
