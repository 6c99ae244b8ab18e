"""Tests the checks that keep a database from serving an outdated copy, or from sharing its volume."""

from __future__ import annotations

import asyncio
import fcntl
import os
from contextlib import ExitStack
from pathlib import Path

import pytest
from msgspec.structs import replace

from swarmbus.features.databases.core import definitions, specs
from swarmbus.features.databases.programs.server import volume
from swarmbus.features.databases.records import Engine, Operation, Unfinished
from swarmbus.features.databases.workflows.upgrade import upgrade_database
from swarmbus.kit.errors import FailedPrecondition, Unavailable
from swarmbus.kit.model.ids import SecretId
from tests.shell.databases.test_database_conversions import SINGLE, Cluster
from tests.support.inputs.stored_databases import put_database
from tests.support.waiting import scaled


@pytest.mark.parametrize("is_stopped_again", [False, True])
def test_resumed_upgrade_rejects_copy_when_original_has_run_since(is_stopped_again: bool) -> None:
    cluster, old = Cluster(1), replace(SINGLE, instance=replace(SINGLE.instance, major_version=17))
    cluster.store(old)
    cluster.store(replace(old, is_stopped=True))
    copy = replace(
        old,
        name="prod-v18",
        port=30600,
        instance=definitions.build_instance("prod-v18", Engine.POSTGRES, 18, "2c2c2c2c"),
        unfinished=Unfinished(operation=Operation.UPGRADE, other="prod", stopped_version=cluster.server.spec_version),
    )
    cluster.add_objects(copy, by_admin=True)
    secret_ids = {name: SecretId(name) for name in specs.list_secret_files(copy)}
    put_database(cluster, copy, specs.References(image="", secret_ids=secret_ids))
    cluster.store(old)
    cluster.store(replace(old, is_stopped=is_stopped_again))
    before = {each.name: each.spec for each in cluster.state.services.values()}

    with pytest.raises(FailedPrecondition, match="prod has run since an earlier upgrade copied it to prod-v18"):
        cluster.run(lambda context: asyncio.wait_for(upgrade_database(context, "prod", 18), scaled(10)))
    assert {each.name: each.spec for each in cluster.state.services.values()} == before


def test_volume_cannot_be_locked_until_its_server_releases_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(volume, "_LOCK_TIMEOUT_S", 0.0)
    with ExitStack() as server:
        server.callback(os.close, volume.lock_volume(tmp_path))
        for mode in (fcntl.LOCK_EX, fcntl.LOCK_SH):
            with pytest.raises(Unavailable, match="another server is still using the volume"):
                os.close(volume.lock_volume(tmp_path, mode))
    os.close(volume.lock_volume(tmp_path))
