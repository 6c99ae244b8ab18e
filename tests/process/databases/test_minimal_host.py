"""Runs each engine's life cycle on hosts that have only the documented requirements."""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from swarmbus.features.databases.records import Engine
from swarmbus.features.databases.runtimes.catalog import ENGINE_VERSIONS
from swarmbus.kit.model.storage.volume_copies import CACHE
from tests.support.hosts import minimal_root, ssh_machine
from tests.support.hosts.minimal_root import MinimalRoot
from tests.support.hosts.netns import BridgedHosts
from tests.support.nodes.database_cluster import MARKS, DatabaseCluster
from tests.support.nodes.database_commands import Databases
from tests.support.nodes.swarm import Swarm
from tests.support.nodes.timers import SHORT_CRASH_WATCH
from tests.support.third_party.database_runtimes import install_runtime

MISSING = minimal_root.MISSING or ssh_machine.MISSING
pytestmark = [pytest.mark.ci, *MARKS, pytest.mark.skipif(MISSING != "", reason=MISSING)]
ORDERS = "select string_agg(id::text, ',' order by id) from orders"
UNUSED = "pgxml"
"""No task loads the extension xml2, which lacks libxslt in PostgreSQL 16."""
GLIBC = re.compile(r"(lib(c|m|dl|rt|pthread|util|resolv|anl)|.*ld-linux[\w-]*)\.so\.\d")


@contextmanager
def minimal_cluster(directory: Path, count: int, *without: str) -> Iterator[tuple[DatabaseCluster, Databases]]:
    with ExitStack() as stack:
        hosts = stack.enter_context(BridgedHosts(count))
        roots = [
            stack.enter_context(MinimalRoot(directory / f"root{n}", without=without, network=hosts.wrapper(n)))
            for n in range(count)
        ]
        swarm = stack.enter_context(Swarm(directory, timers=SHORT_CRASH_WATCH))
        cluster = DatabaseCluster(directory, hosts, swarm, is_rootless=False, managers=count)
        for root in roots:
            node = cluster.prepare_node()
            node.wrapper = root.wrapper()
            node.environment |= {"SWARMBUS_ALLOW_UNSANDBOXED": str("bwrap" in without).lower()}
            node.start()
        stack.callback(cluster.stop_tasks)
        yield cluster, Databases(cluster.manager.control_socket, roots[0].wrapper())


@contextmanager
def sftp_server(cluster: DatabaseCluster) -> Iterator[tuple[str, ...]]:
    """Yield a destination on the first host's loopback, followed by the flag for its key."""
    with ssh_machine.SshMachine(cluster.directory / "sftp", "sftp", wrapper=cluster.hosts.wrapper(0)) as server:
        cluster.manager.swarmctl("secret", "create", "key", str(server.directory / "user"))
        yield f"sftp://root@127.0.0.1:{server.port}{server.directory}/copies", "--backup-secret", "SSH_KEY=key"


@pytest.mark.slow
def test_postgres_life_cycle_needs_no_host_program_or_sandbox(tmp_path: Path) -> None:
    with minimal_cluster(tmp_path, 1, "bwrap", "nft", "ip") as (cluster, db), sftp_server(cluster) as remote:
        db.run("create", "shop", "--engine", "postgres:17", "--extension", "vector")
        db.query("shop", "create table orders as select 1 id, '[1]'::vector, now() at time zone 'Asia/Tokyo'")
        (program,) = cluster.manager.state_dir.glob("**/bin/file")
        program.unlink()  # The runtimes of 0.4.0 lack it.
        db.run("backup", "shop")
        before = db.read_time("shop")
        db.query("shop", "insert into orders values (2)")
        db.run("test-restore", "shop")
        db.run("restore", "shop", "--as", "earlier", "--at", before)
        assert db.query("earlier", ORDERS) == "1"

        db.query("earlier", "drop table orders")
        db.run("import", "earlier", data=db.read("export", "shop"))
        assert db.query("earlier", ORDERS) == "1,2"
        db.remove("earlier")

        db.run("upgrade", "shop", "--version", "18")
        db.run("update", "shop", "--backup-to", *remote)
        db.run("backup", "shop")
        db.run("restore", "shop", "--as", "copy", "--from", *remote)
        assert db.query("copy", ORDERS) == "1,2"


@pytest.mark.slow
def test_valkey_life_cycle_needs_no_host_program(tmp_path: Path) -> None:
    with minimal_cluster(tmp_path, 1) as (cluster, db), sftp_server(cluster) as remote:
        db.run("create", "cache", "--engine", "valkey", "--backup-to", *remote)
        db.run("connect", "cache", "set", "cart", "full")
        db.run("backup", "cache")
        db.run("restore", "cache", "--as", "copy")
        assert db.read("connect", "copy", "get", "cart") == b"full\n"


@pytest.mark.slow
def test_postgres_members_need_no_host_program(tmp_path: Path) -> None:
    with minimal_cluster(tmp_path, 3, "nft", "ip") as (_, db):
        db.run("create", "shop", "--engine", "postgres:16", "--ha")
        db.query("shop", "create table orders as select 1 id")
        db.run("switchover", "shop")
        assert db.query("shop", ORDERS) == "1"
        db.run("test-restore", "shop")


def is_elf(path: Path) -> bool:
    if path.is_symlink() or not path.is_file():
        return False
    with path.open("rb") as file:
        return file.read(4) == b"\x7fELF"


@pytest.mark.parametrize(("engine", "major"), [(each, major) for each in Engine for major in ENGINE_VERSIONS[each]])
def test_runtime_links_only_to_itself_and_glibc(engine: Engine, major: int) -> None:
    runtime = install_runtime(engine, major)
    files = [str(each) for each in runtime.rglob("*") if is_elf(each) and not each.name.startswith(UNUSED)]
    listing = subprocess.run(("ldd", *files), capture_output=True, text=True, check=False).stdout
    links = [
        (Path(file).name, name, target)
        for file, lines in re.findall(r"^(/.+):\n((?:\t.*\n)*)", listing, re.MULTILINE)
        for name, target in re.findall(r"(\S+) => (.+)", lines)
    ]
    assert len(links) > len(files)
    outside = {(file, name) for file, name, to in links if not to.startswith(str(runtime)) and not GLIBC.match(name)}
    assert outside == set()


def test_restic_gets_certificates_of_runtime_only_if_host_has_none(tmp_path: Path) -> None:
    (tmp_path / "bin").mkdir()
    (tmp_path / "bin/restic").write_text('#!/bin/sh\necho "CA file: $SSL_CERT_FILE"\n')
    (tmp_path / "bin/restic").chmod(0o755)
    variables = {"SWARMBUS_RUNTIME_RESTIC": str(tmp_path), CACHE: str(tmp_path / "cache")}
    script = "from swarmbus.features.volume_backups.programs.restic import ResticRepository\n"
    script += f"print(ResticRepository('shop', 's3://127.0.0.1/bucket', None, {variables}).run('version'))"
    with MinimalRoot(tmp_path / "root") as root:
        assert f"CA file: {tmp_path}/ssl/cacert.pem" in root.run(sys.executable, "-c", script).stdout
        root.run("install", "-D", "/dev/null", "/etc/ssl/certs/ca-certificates.crt")
        assert root.run(sys.executable, "-c", script).stdout.strip() == "CA file:"
    assert all((install_runtime(each, ENGINE_VERSIONS[each][0]) / "ssl/cacert.pem").is_file() for each in Engine)


def test_file_finds_its_magic_database_after_relocation(tmp_path: Path) -> None:
    runtime = install_runtime(Engine.POSTGRES, 18)
    with MinimalRoot(tmp_path / "root") as root:
        assert root.run(runtime / "bin/file", "--brief", runtime / "bin/postgres").stdout.startswith("ELF")


def test_runtime_is_small_and_has_valid_bytecode_for_patroni() -> None:
    runtime = install_runtime(Engine.POSTGRES, 18)
    assert sum(each.lstat().st_size for each in runtime.rglob("*")) < 230e6
    command = (runtime / "bin/python", "-IBv", "-c", "import patroni.postgresql, patroni.ha, patroni.api, psycopg2")
    log = subprocess.run(command, capture_output=True, text=True, check=True).stderr
    assert set(re.findall(r"code object from .*\.(pyc?)\b", log)) == {"pyc"}
