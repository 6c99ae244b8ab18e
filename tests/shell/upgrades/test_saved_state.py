"""Tests the backup that ``node upgrade`` saves before it upgrades a manager."""

from __future__ import annotations

import io
from pathlib import Path

import pytest

from swarmbus.cli.formatting.output import CommandOutput
from swarmbus.cli.framework.command_context import Context
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.operations.cluster_backup.file import PASSPHRASE_VARIABLE, decrypt_backup
from swarmbus.operations.upgrade.saved_state import save_cluster_state
from tests.support.components.dispatching import house, wait_for_leader
from tests.support.fakes.user_gateway import FakeGateway, client_through
from tests.support.running import run_async


def save(directory: Path, monkeypatch: pytest.MonkeyPatch, passphrase: str) -> str:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(directory / "config"))
    monkeypatch.setenv(PASSPHRASE_VARIABLE, passphrase)
    out = io.StringIO()

    async def scenario() -> None:
        async with house(directory) as swarm, client_through(FakeGateway(swarm)) as client:
            await wait_for_leader(swarm)
            await save_cluster_state(Context(client=client, output=CommandOutput(out=out, err=out)))

    run_async(scenario())
    return out.getvalue()


def test_chosen_passphrase_opens_private_file_and_is_not_printed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert "correct horse" not in save(tmp_path, monkeypatch, "correct horse")
    (path,) = (tmp_path / "config/swarmbus/upgrades").iterdir()
    assert decrypt_backup(path.read_bytes(), "correct horse")
    assert path.stat().st_mode & 0o777 == 0o600


@pytest.mark.parametrize("passphrase", ["1234567", "correct horse \udcff"], ids=["short", "not UTF-8"])
def test_passphrase_that_backup_create_rejects_saves_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, passphrase: str
) -> None:
    with pytest.raises(FailedPrecondition, match=f"no node was upgraded.*{PASSPHRASE_VARIABLE}"):
        save(tmp_path, monkeypatch, passphrase)
    assert not (tmp_path / "config/swarmbus/upgrades").exists()
