"""Empties, fills, damages, and disconnects the destination under busy writers, and recovers whatever is "current"."""

from __future__ import annotations

import json
import os
import random
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest
from msgspec.structs import replace

from swarmbus.features.recovery.kit_file import read_kit, write_kit
from tests.support.hosts.ports import free_port
from tests.support.nodes.lost_cluster import MARKS, Shop, run
from tests.support.nodes.swarm import SwarmNode, run_swarmctl
from tests.support.oracles.invariant_writers import POSTGRESQL, build_writer_command, check_copy, wait_for_writer
from tests.support.seeds import SEED
from tests.support.third_party.minio import CREDENTIALS, SECRETS, run_minio
from tests.support.waiting import scaled, wait_until

pytestmark = [
    *MARKS[1:],
    pytest.mark.explore,
    pytest.mark.timeout(2400),
    pytest.mark.skipif(os.geteuid() != 0, reason="a small file system needs root"),
]
STEP_S = 0.2
_ONLY_ONCE = '[ -e /data/ready ] && exec sleep 100000; exec "$@"'
"""A recovered writer leaves its data as it was restored."""


class Destination:
    """MinIO on a file system of its own. Each fault lasts for its context."""

    def __init__(self, directory: Path, stack: ExitStack, chance: random.Random) -> None:
        directory.mkdir()
        subprocess.run(["mount", "-t", "tmpfs", "-o", "size=3g", "none", directory], check=True)
        stack.callback(subprocess.run, ["umount", "--lazy", directory], check=True)
        self._directory, self._chance, self._address = directory, chance, f"127.0.0.1:{free_port()}"
        self._server = stack.enter_context(ExitStack())
        self.url = self._start()

    def _start(self) -> str:
        return self._server.enter_context(run_minio(self._directory, self._address))

    @contextmanager
    def disconnect(self) -> Iterator[None]:
        self._server.close()
        yield
        self._start()

    @contextmanager
    def empty(self) -> Iterator[None]:
        with self.disconnect():
            for each in (self._directory / "s3/shop").iterdir():
                shutil.rmtree(each)
        yield

    @contextmanager
    def lose_files(self) -> Iterator[None]:
        with self.disconnect():
            packs = sorted((self._directory / "s3/shop").glob("*/*/data/*/*"))
            for each in self._chance.sample(packs, len(packs) // 4):
                shutil.rmtree(each)
        yield

    @contextmanager
    def fill(self) -> Iterator[None]:
        with (ballast := self._directory / "ballast").open("wb") as file:
            os.posix_fallocate(file.fileno(), 0, shutil.disk_usage(self._directory).free - (1 << 20))
        yield
        ballast.unlink()

    def copy(self, name: str) -> Path:
        """Return a copy of the destination, which the running cluster can't repair."""
        with self.disconnect():
            return shutil.copytree(self._directory / "s3", self._directory.with_name(name) / "s3").parent


def read_current_times(node: SwarmNode) -> dict[str, float]:
    """Return the time of each item if the status calls all of them current."""
    done = run_swarmctl("-s", node.control_socket, "backup", "status", "--json", timeout_s=scaled(300))
    items = json.loads(done.stdout)["items"]
    print(done.returncode, *((each["name"], each["as_of"], each["problem"]) for each in items), flush=True)  # noqa: T201
    if done.returncode or any(each["problem"] or not each["as_of"] for each in items):
        return {}
    return {each["name"]: each["as_of"] for each in items}


def check_recovery(shop: Shop, directory: Path, times: dict[str, float]) -> None:
    with run_minio(directory, f"127.0.0.1:{free_port()}") as url, shop.start_node(f"{directory.name}-node") as node:
        write_kit(directory / "kit", replace(read_kit(shop.kit), to=url))
        run(node, "backup", "recover", str(directory / "kit"))
        for kind in times.keys() - {"cluster"}:
            assert check_copy(kind, node.state_dir / "worker/volumes" / kind) > times[kind] - STEP_S - scaled(2), kind
    shutil.rmtree(directory)


def test_current_backup_is_consistent_and_recoverable(tmp_path: Path) -> None:
    chance, shop = random.Random(SEED), Shop(tmp_path)
    kinds = (f"sqlite-{chance.choice(('wal', 'delete'))}", POSTGRESQL, chance.choice(("added", "logs", "pages")))
    claims: dict[Path, dict[str, float]] = {}
    with ExitStack() as stack:
        destination, node = Destination(tmp_path / "disk", stack, chance), stack.enter_context(shop.start_node("n1"))
        for name, value in CREDENTIALS.items():
            node.swarmctl("secret", "create", name, shop.write(name, value))
        for kind in kinds:
            writer = ("sh", "-c", _ONLY_ONCE, "sh", *build_writer_command(kind, "/data", STEP_S, "/usr/bin/python3"))
            options = ("--driver=process", "--isolation=sandbox", f"--mount=type=volume,source={kind},target=/data")
            node.swarmctl("service", "create", "-d", "--name", kind, *options, "--", *writer)
            wait_for_writer(node.state_dir / "worker/volumes" / kind)
        run(node, "backup", "enable", destination.url, "--kit", shop.kit, *SECRETS)
        faults = (destination.empty, destination.fill, destination.disconnect, destination.lose_files)
        for fault in chance.sample(faults, len(faults)):
            print("fault:", fault.__name__, flush=True)  # noqa: T201 - shown after a failure
            with fault():
                if fault == destination.fill:
                    run_swarmctl("-s", node.control_socket, "volume", "backup", kinds[0], timeout_s=scaled(300))
                if times := read_current_times(node):
                    assert fault != destination.disconnect, "nothing can be recovered now"
                    claims[destination.copy(f"during-{fault.__name__}")] = times
            times = wait_until(lambda: read_current_times(node), "the backups are current again", 400)
            assert times.keys() == {"cluster", *kinds}
            claims[destination.copy(f"after-{fault.__name__}")] = times
    for directory, times in claims.items():
        check_recovery(shop, directory, times)
