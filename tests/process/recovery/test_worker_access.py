"""A worker backs up and restores a volume without the destination's credentials or the data key."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.hosts.ports import free_port
from tests.support.hosts.ssh_machine import MISSING, SshMachine
from tests.support.nodes.lost_cluster import MARKS, Shop, run
from tests.support.nodes.swarm import Swarm
from tests.support.nodes.timers import SHORT_CRASH_WATCH
from tests.support.third_party.minio import CREDENTIALS, SECRETS, run_minio
from tests.support.waiting import wait_until

pytestmark = MARKS


def test_worker_never_gets_the_credentials(tmp_path: Path) -> None:
    with run_minio(tmp_path, f"127.0.0.1:{free_port()}") as bucket, Swarm(tmp_path, timers=SHORT_CRASH_WATCH) as swarm:
        manager = swarm.start("m1")
        worker = swarm.join("w1")
        for name, value in CREDENTIALS.items():
            (tmp_path / name).write_text(value)
            run(manager, "secret", "create", name, str(tmp_path / name))
        script = "echo rows > $SWARMBUS_VOLUME_DATA/table; exec sleep 100000"
        placed = ("--constraint", "node.role==worker", "--mount", "type=volume,source=data,target=/data")
        run(manager, "service", "create", "--name", "app", *placed, "--driver", "process", "--", "sh", "-c", script)
        run(manager, "backup", "enable", bucket, "--kit", str(tmp_path / "kit"), *SECRETS)
        with manager.client() as client:
            mounted = {
                x.name: {each.secret_name for each in x.spec.task.container.secrets} for x in client.services.list()
            }
        assert mounted["cluster-backup-data"] == {"swarmbus-recovery-access"}

        run(manager, "volume", "restore", "data", "--as", "copy", "--node", "w1")
        assert (worker.state_dir / "worker/volumes/copy/table").read_text() == "rows\n"
        run(manager, "node", "drain", "m1")
        run(manager, "service", "update", "--force", "backup-state")
        run(manager, "volume", "backup", "data", "--to", "cluster")
        assert "w1" not in run(manager, "service", "ps", "backup-state").stdout

        run(manager, "backup", "disable")
        wait_until(lambda: "backup-state" not in manager.swarmctl("service", "ls"), "the state store is removed")
        run(manager, "volume", "restore", "data", "--from", "cluster", "--as", "later", "--node", "w1")
        assert (worker.state_dir / "worker/volumes/later/table").read_text() == "rows\n"
        wait_until(lambda: "backup-state" not in manager.swarmctl("service", "ls"), "the state store is removed again")


@pytest.mark.skipif(bool(MISSING), reason=MISSING)
def test_backups_and_recovery_share_ssh_connections(tmp_path: Path) -> None:
    shop, names = Shop(tmp_path), [f"data{number}" for number in range(12)]
    with SshMachine(tmp_path / "nas", "nas") as nas:
        with shop.start_node("lost") as node:
            node.swarmctl("secret", "create", "key", str(nas.directory / "user"))
            mounts = (f"--mount=type=volume,source={each},target=/{each}" for each in names)
            script = f"for each in {' '.join(names)}; do echo $each > /$each/file; done; exec sleep 100000"
            options = ("--driver=process", "--isolation=sandbox", *mounts)
            run(node, "service", "create", "--name", "app", *options, "--", "sh", "-c", script)
            to = f"sftp://root@127.0.0.1:{nas.port}{tmp_path}/backups"
            run(node, "backup", "enable", to, "--kit", shop.kit, "--backup-secret", "SSH_KEY=key")
        assert (logins := nas.count_logins()) <= 3, "`ufw limit` rejects the sixth in 30 seconds"
        with shop.start_node("new") as node:
            run(node, "backup", "recover", shop.kit)
        assert nas.count_logins() <= logins + 3
