"""Tests that an isolated process sees only the host paths that its command refers to."""

from __future__ import annotations

import os
from pathlib import Path
from tempfile import TemporaryDirectory

import msgspec
import pytest

from swarmbus.agent.core.task_bundle import NodeFacts, build_bundle
from swarmbus.agent.drivers.isolation.argument_paths import find_named_paths, may_use_path
from swarmbus.agent.drivers.isolation.path_exposure import TaskAccess, expose_paths_args
from swarmbus.agent.drivers.isolation.process import IsolationSettings, list_referenced_paths, list_software_paths
from swarmbus.agent.drivers.isolation.sandbox import build_enter_sandbox_command, build_sandbox_command, may_read_keys
from swarmbus.agent.drivers.process.prepared_record import PreparedTaskRecord
from swarmbus.agent.drivers.process.spec import PreparedTaskResources, get_executable_search_path
from swarmbus.agent.drivers.process.spec import build_taskd_spec as make_process
from swarmbus.agent.taskd.records import User
from swarmbus.kit.model.specs import ContainerSpec, Platform, TaskSpec
from swarmbus.operations.images.push import build_image_store_spec
from tests.support.components.process_tasks import bundle_of
from tests.support.fakes.scripted_dispatcher import NODE, make_spec, make_task


@pytest.fixture
def home_dir(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return a home directory with a project. Like all of pytest's directories, it's inaccessible to other users."""
    for name in ("shop/static", "other"):
        (tmp_path / name).mkdir(parents=True)
    (tmp_path / "shop/server.py").touch()
    (tmp_path / "alone.py").touch()
    monkeypatch.setenv("HOME", str(tmp_path))
    return tmp_path


def mounted_paths(paths: tuple[Path, ...], hidden: tuple[Path, ...] = ()) -> set[str]:
    arguments = list(expose_paths_args(TaskAccess(User(7, 7), is_sandboxed=True), named=paths, hidden=hidden, exact=()))
    return {arguments[at + 1] for at, argument in enumerate(arguments) if argument.endswith("bind-try")}


@pytest.mark.parametrize(
    "text",
    [
        "{home}/shop/server.py",
        "cat <{home}/shop/server.py|sort",
        "--file={home}/shop/server.py",
        "~/shop/server.py",
        "/lib:{home}/shop/server.py",
        "unix:{home}/shop/server.py",
        "[{home}/shop/server.py]",
        "user=a@example.org,key={home}/shop/server.py",
        "${{FILE:-{home}/shop/server.py}}",
        "curl https://example.org/a -d @{home}/shop/server.py",
        'exec "$HOME/shop/server.py"',
        "cp x ${{HOME}}/shop/server.py;",
    ],
)
def test_paths_are_found_in_arguments_and_environment(home_dir: Path, text: str) -> None:
    command_text = text.format(home=home_dir)
    for container in (
        ContainerSpec(args=("sh", command_text)),
        ContainerSpec(args=("sh",), env=(f"WHERE={command_text}",)),
    ):
        assert home_dir / "shop/server.py" in find_named_paths(container)


def test_sandbox_mounts_project_directory_without_its_siblings(home_dir: Path) -> None:
    paths = find_named_paths(
        ContainerSpec(args=("python3", str(home_dir / "shop/server.py")), dir=str(home_dir / "shop/static"))
    )
    assert mounted_paths(paths) == {str(home_dir / "shop")}
    assert str(home_dir / "other") not in mounted_paths(paths)


def test_sandbox_does_not_mount_project_directory_that_contains_node_state(home_dir: Path) -> None:
    path = home_dir / "shop/static"
    assert str(home_dir / "shop") not in mounted_paths((path,), hidden=(home_dir / "shop/state",))


@pytest.mark.parametrize(
    "text",
    [
        "mysql://root:pw@db/app",
        "mongodb+srv://root@db",
        "jdbc:mysql://root:3306/app",
        "//root:pw@db/app",
        "root:pw@tcp(db:3306)/root",
        "root:pw@/root",
        "postgres://app:a'b=/root:c@db/app",
        "postgres://db/app?sslrootcert=/root",
        "http://[::1]/root",
        "${SCHEME}://root:pw@db",
        "https://example.org/~/root",
        "sqlite:////root/app.db",
        "file:/root/app.db",
        "backup:/root/copies",
        "backup@[::1]:/root/copies",
        "jdbc:sqlite:/root/app.db",
        "backup@host:/root/copies",
        '{"url": "redis://root:pw@cache"}',
        "exec app --database=mysql://root:pw@db/app",
        'cd "$DATA"/root',
        "$(pwd)/root",
        "c2VjcmV0+/root",
    ],
)
def test_url_or_part_of_word_names_no_host_path(text: str) -> None:
    assert find_named_paths(ContainerSpec(args=("app", text), env=(f"SETTING={text}",))) == ()


def test_uploaded_application_names_no_host_path(home_dir: Path) -> None:
    env = (f"HF_HOME={home_dir}/.cache", "CONF=~/shop/server.py", f"PATH={home_dir}/shop")
    container = ContainerSpec(image="shop:1", command=("sh", f"{home_dir}/alone.py"), env=env)
    task = TaskSpec(driver="process", container=container)
    bundle = build_bundle(make_task(), make_spec(task=task), NodeFacts(id=NODE, hostname="h", platform=Platform()))
    context = PreparedTaskResources(
        task_dir=Path("/"), work_dir=Path("/work"), files={}, isolation=IsolationSettings(uid=7)
    )
    assert find_named_paths(container) == ()
    assert str(home_dir) not in get_executable_search_path(container)
    assert "HOME=/work" in make_process(bundle, (), context).env


def test_uploaded_application_gets_programs_on_search_path_without_their_project(home_dir: Path) -> None:
    programs = home_dir / "shop/.venv/bin"
    programs.mkdir(parents=True)
    bundle = bundle_of("t1", ContainerSpec(image="shop:1", command=("sh",)))
    assert list_referenced_paths(bundle, str(programs)) == ()
    assert [each for each in list_software_paths(bundle.container, str(programs)) if home_dir in each.parents] == [
        programs
    ]


def test_search_path_with_relative_first_item_names_its_paths(home_dir: Path) -> None:
    assert find_named_paths(ContainerSpec(args=("app",), env=(f"PYTHONPATH=lib:{home_dir}",))) == (home_dir,)


def test_mount_target_in_url_counts_as_used() -> None:
    """A node without a sandbox must reject this task, which would otherwise write outside its volume."""
    assert may_use_path(ContainerSpec(image="shop:1", env=("URL=sqlite:////data/app.db",)), Path("/data"))


def test_sandbox_adds_no_mounts_for_system_paths_or_urls_in_arguments() -> None:
    arguments = (
        "/usr/bin/env",
        "/etc/passwd",
        "/tmp",
        "/",
        "https://example.org/run",
        "/run/docker.sock",
        "a/b",
        "/proc/1/root",
    )
    assert mounted_paths(find_named_paths(ContainerSpec(args=arguments))) == set()


@pytest.mark.parametrize(
    ("text", "own"), [("cd ~ && npm start", True), ("cat ~/shop/conf", False), ("$HOME/run", False)]
)
def test_task_gets_private_home_directory_unless_its_command_refers_to_host_home(
    home_dir: Path, text: str, own: bool
) -> None:
    container = ContainerSpec(command=("sh", "-c", text))
    task = TaskSpec(driver="process", container=container)
    bundle = build_bundle(make_task(), make_spec(task=task), NodeFacts(id=NODE, hostname="h", platform=Platform()))
    context = PreparedTaskResources(
        task_dir=Path("/"), work_dir=Path("/work"), files={}, isolation=IsolationSettings(uid=7)
    )
    variables = dict(entry.partition("=")[::2] for entry in make_process(bundle, (), context).env)
    assert variables["HOME"] == ("/work" if own else str(home_dir))
    assert variables["USER"] == "nobody"


def test_isolation_settings_stored_by_older_release_can_be_decoded() -> None:
    stored = b'{"apart": {"is_boxed": true, "uid": 7}}'
    assert msgspec.json.decode(stored, type=PreparedTaskRecord).isolation == IsolationSettings(sandboxed=True, uid=7)


def test_unisolated_task_triggers_node_key_access_warning_but_image_store_does_not() -> None:
    assert may_read_keys(ContainerSpec(args=("cat",), isolation="none"))
    assert not may_read_keys(build_image_store_spec().task.container)


@pytest.mark.skipif(os.geteuid() != 0, reason="only root's directories are closed to its tasks")
def test_task_reaches_work_directory_below_inaccessible_parent() -> None:
    """This happens when a user runs a node in root's home directory.

    A task has its own /tmp, so the test uses /var/tmp.
    """
    with TemporaryDirectory(dir="/var/tmp") as name:
        assert_work_dir_is_reachable(Path(name))


def assert_work_dir_is_reachable(closed: Path) -> None:
    work_dir = closed / "node" / "worker" / "work"
    work_dir.mkdir(parents=True)
    bundle = build_bundle(
        make_task(), make_spec(task=TaskSpec()), NodeFacts(id=NODE, hostname="h", platform=Platform())
    )
    arguments = build_sandbox_command(
        bundle,
        ContainerSpec(command=("true",)),
        user=User(7, 7),
        work_dir=work_dir,
        hidden=(closed / "node",),
        visible=(),
        volumes={},
        referenced=(),
    )
    opened = ("--perms", "0755", "--tmpfs", str(closed))
    assert any(arguments[start : start + 4] == opened for start in range(len(arguments)))


def test_entering_sandbox_does_not_use_nsenter_target_flag() -> None:
    """With --target, nsenter from util-linux 2.41 on enters the namespaces of an ordinary user in the wrong order."""
    assert not [
        argument
        for argument in build_enter_sandbox_command(os.getpid(), "/", (), None)
        if argument.startswith("--target")
    ]
