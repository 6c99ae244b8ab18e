"""Tests stored engine locks with the real solver, a channel in a directory, and an in-memory cluster."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest
from msgspec.structs import replace

from swarmbus.features.databases.records import Engine
from swarmbus.features.databases.runtimes.catalog import Lock, choose_lock, read_lock
from swarmbus.features.databases.workflows import engine_locks, runtimes
from swarmbus.kit.errors import FailedPrecondition, PermissionDenied
from swarmbus.kit.model.security.users import UserRole
from swarmbus.kit.model.specs import Platform
from swarmbus.operations.context import CallbackReporter, Context
from swarmbus.operations.packages.downloads import MIRROR_VARIABLE
from swarmbus.operations.packages.locks import WHEEL_SOURCE
from tests.shell.databases.test_database_permissions import PROD, Cluster
from tests.support.fakes.engine_channel import write_channel
from tests.support.inputs.stored_databases import build_record
from tests.support.simulated.convergence import a_node

POSTGRES = (Engine.POSTGRES, 18)
BUNDLED = read_lock(*POSTGRES)["x86_64"]


class LockedCluster(Cluster):
    def __init__(self, channel: Path) -> None:
        super().__init__()
        self.channel, self.lines = channel, list[str]()

    def call[T](self, workflow: Callable[[Context], Awaitable[T]], role: UserRole = UserRole.ADMIN) -> T:
        self.lines.clear()
        reporter = CallbackReporter(lambda event: self.lines.append(event.message))
        return self.run(lambda context: workflow(Context(context.client, reporter)), role)

    def update_lock(self, *, is_dry_run: bool = False, role: UserRole = UserRole.ADMIN, **versions: str) -> str:
        write_channel(self.channel, Engine.POSTGRES, versions)
        self.call(
            lambda context: engine_locks.update_locks(context, [POSTGRES], self.lines.append, is_dry_run=is_dry_run),
            role,
        )
        return "\n".join(self.lines)

    @property
    def lock(self) -> Lock:
        return choose_lock(*POSTGRES, self.call(runtimes.fetch_stored_locks))


@pytest.fixture
def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> LockedCluster:
    monkeypatch.setenv(MIRROR_VARIABLE, (tmp_path / "channel").as_uri())
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    return LockedCluster(tmp_path / "channel")


def test_engine_lock_is_stored_only_by_admin_and_never_downgraded(cluster: LockedCluster) -> None:
    assert f"postgresql {BUNDLED.version} -> 18.100" in cluster.update_lock(is_dry_run=True, postgresql="18.100")
    with pytest.raises(PermissionDenied):
        cluster.update_lock(role=UserRole.OPERATOR, postgresql="18.100")
    assert not cluster.state.resources

    cluster.update_lock(postgresql="18.100")
    assert "keeps its lock" in cluster.update_lock(postgresql="18.99")
    assert "keeps its lock" in cluster.update_lock(postgresql="18.101", pgvector="0.1")
    with pytest.raises(FailedPrecondition, match="lacks packages of postgres:18 for x86_64"):
        cluster.update_lock(pgvector="")
    assert cluster.lock["x86_64"].version == "18.100"

    cluster.call(lambda context: engine_locks.reset_locks(context, [POSTGRES], cluster.lines.append, is_dry_run=False))
    assert f"postgresql 18.100 -> {BUNDLED.version} (downgrade)" in "\n".join(cluster.lines)
    assert cluster.lock == read_lock(*POSTGRES)


def test_engine_lock_covers_arm_node_without_nss_wrapper(cluster: LockedCluster) -> None:
    platform = Platform(os="linux", architecture="arm64")
    cluster.add_node("arm", description=replace(a_node("arm").description, platform=platform))
    cluster.update_lock()
    intel, arm = ({each.name for each in cluster.lock[name].packages} for name in ("x86_64", "aarch64"))
    assert intel - arm == {"nss_wrapper"}
    assert {"barman", "patroni"} < arm
    assert cluster.call(lambda context: runtimes.fetch_architectures(context, PROD)) == ("aarch64", "x86_64")


def test_engine_lock_update_names_mirror_variable_when_channel_is_unreadable(cluster: LockedCluster) -> None:
    with pytest.raises(FailedPrecondition, match="cannot read the package index") as raised:
        cluster.call(
            lambda context: engine_locks.update_locks(context, [POSTGRES], cluster.lines.append, is_dry_run=False)
        )
    assert MIRROR_VARIABLE in raised.value.__notes__[0]


def test_unreadable_engine_lock_is_reported_and_replaced(cluster: LockedCluster) -> None:
    cluster.update_lock(postgresql="18.100")
    name = runtimes.name_stored_lock(*POSTGRES)
    cluster.call(lambda context: context.client.resources.update(name, lambda spec: replace(spec, payload=b"[")))
    assert "is unreadable" in cluster.update_lock(postgresql="18.101")
    assert cluster.lock["x86_64"].version == "18.101"


@pytest.mark.parametrize(
    ("versions", "is_used"),
    [
        ({"postgresql": "18.100", "barman": "99"}, True),
        ({"openssl": "99"}, True),
        ({"postgresql": "18.0", "pgvector": "99"}, True),
        ({"postgresql": "18.0", "openssl": "99"}, False),
        ({"pgvector": "0.1"}, False),
        ({"openssl": "1"}, False),
        ({"postgresql": "18.100", "file": ""}, False),
    ],
)
def test_stored_lock_applies_unless_bundled_lock_is_newer(versions: dict[str, str], is_used: bool) -> None:
    packages = (replace(each, version=versions.get(each.name, each.version)) for each in BUNDLED.packages)
    version = versions.get("postgresql", BUNDLED.version)
    stored = replace(BUNDLED, version=version, packages=tuple(each for each in packages if each.version))
    chosen = choose_lock(*POSTGRES, {POSTGRES: {"x86_64": stored}})["x86_64"]
    assert (chosen != BUNDLED) == is_used
    assert {each for each in chosen.packages if each.source == WHEEL_SOURCE} < set(BUNDLED.packages)


@pytest.mark.parametrize(
    ("tag", "newer"),
    [
        (BUNDLED.version, []),
        ("18.0", ["postgres"]),
        (f"{BUNDLED.version}_pgvector0.1", ["pgvector"]),
        ("18.0_pgvector99", None),
        ("18.100", None),
    ],
)
def test_server_gets_locked_runtime_unless_it_has_newer_package(
    cluster: LockedCluster, tag: str, newer: list[str] | None
) -> None:
    image = f"127.0.0.1:4250/swarmbus-runtimes/postgres:{tag}@sha256:{'0' * 64}"
    record = build_record(PROD, image)
    found = runtimes.find_update(record, {})
    assert (found and [each.split()[0] for each in found]) == newer
    assert cluster.call(lambda context: runtimes.keeps_newer_runtime(context, record)) == (newer is None)
