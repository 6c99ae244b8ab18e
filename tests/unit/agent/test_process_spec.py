"""Tests for a process task's port variables, stop signal, exit status, and user."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from swarmbus.agent.core.ports import PortNeed
from swarmbus.agent.drivers.api import Rejected
from swarmbus.agent.drivers.isolation.process import IsolationSettings
from swarmbus.agent.drivers.oci.spec import find_user
from swarmbus.agent.drivers.process.spec import CERTIFICATES, PreparedTaskResources, build_taskd_spec, parse_stop_signal
from swarmbus.agent.drivers.process.task import exit_status
from swarmbus.agent.drivers.task_ports import ChosenPort, build_port_env_vars
from swarmbus.agent.taskd.launch import PYTHON_OPTIONS
from swarmbus.agent.taskd.records import Exit, TaskInfo
from swarmbus.kit.model.specs import ContainerSpec, Mount
from swarmbus.kit.model.states import MountType, Protocol
from tests.support.components.process_tasks import bundle_of


def test_port_environment_variables_are_named_after_target_port_and_port_name() -> None:
    needs = (
        PortNeed(target_port=53),
        PortNeed(target_port=53, protocol=Protocol.UDP),
        PortNeed(target_port=9090, name="adm-in"),
        PortNeed(target_port=9090),
        PortNeed(target_port=70, name="53"),
    )
    ports = tuple(ChosenPort(need=need, number=20001 + index) for index, need in enumerate(needs))
    assert build_port_env_vars(ports) == {
        "PORT": "20001",
        "PORT_53": "20005",  # a name that the user chose takes precedence
        "PORT_53_UDP": "20002",
        "PORT_9090": "20003",
        "PORT_ADM_IN": "20003",
        "PORT_70": "20005",
    }
    assert build_port_env_vars((ChosenPort(need=PortNeed(target_port=0), number=20001, published=False),)) == {
        "PORT": "20001"
    }


@pytest.mark.parametrize(
    ("text", "number"),
    [
        ("", 15),
        ("term", 15),
        ("SIGQUIT", 3),
        ("9", 9),
        ("CLD", 17),
        ("SIGRTMIN", 34),
        ("SIGRTMIN+3", 37),
        ("rtmax-14", 50),
        ("RTMAX", 64),
        ("37", 37),
    ],
)
def test_stop_signal_accepts_name_or_number(text: str, number: int) -> None:
    assert parse_stop_signal(ContainerSpec(stop_signal=text)) == number


@pytest.mark.parametrize("text", ["NO", "0", "65", "32", "RTMIN+31", "RTMIN-1", "TERM+1", "RTMIN+", "SIG²"])
def test_invalid_stop_signal_is_rejected(text: str) -> None:
    with pytest.raises(Rejected, match="is not a valid signal"):
        parse_stop_signal(ContainerSpec(stop_signal=text))


def test_users_are_looked_up_in_container(tmp_path: Path) -> None:
    (tmp_path / "etc").mkdir()
    (tmp_path / "etc/passwd").write_text("root:x:0:0::/:/bin/sh\nweb:x:33:34::/:/bin/sh\n")
    (tmp_path / "etc/group").write_text("www:x:35:\n")
    found = [find_user(name, (), tmp_path)[:2] for name in ("web", "33", "web:www", "7:8", "7", "")]
    assert found == [(33, 34), (33, 34), (33, 35), (7, 8), (7, 0), (0, 0)]
    with pytest.raises(Rejected, match="has no user 'nobody'"):
        find_user("nobody", (), tmp_path)


@pytest.mark.parametrize(
    ("end", "status", "is_oom"),
    [
        (Exit(code=0, oom=True), 0, False),
        (Exit(code=3, oom=True), 3, False),
        (Exit(code=137, oom=True), 137, True),
        (Exit(code=137), 137, False),
        (Exit(signal=9, oom=True), 137, True),
        (Exit(signal=15, oom=True), 143, False),
    ],
)
def test_oom_is_reported_only_when_task_itself_was_killed(end: Exit, status: int, is_oom: bool) -> None:
    seen = exit_status(TaskInfo("t", 1, 0.0, end))
    assert (seen.status, seen.oom) == (status, is_oom)


@pytest.mark.skipif(
    shutil.which("localedef") is None or not Path("/usr/share/i18n/locales/en_US").exists(), reason="needs localedef"
)
def test_taskd_encodes_paths_and_commands_as_utf8_in_every_locale(tmp_path: Path) -> None:
    subprocess.run(("localedef", "-i", "en_US", "-f", "ISO-8859-1", tmp_path / "latin"), check=True)
    script = "import os, sys; sys.stdout.buffer.write(os.fsencode('\\xf6'))"
    environment = {"LC_ALL": "latin", "LOCPATH": str(tmp_path), "PYTHONUTF8": "0"}
    plain, ours = (
        subprocess.run(
            (sys.executable, *options, "-c", script), env=environment, capture_output=True, check=True
        ).stdout
        for options in ((), PYTHON_OPTIONS)
    )
    assert (plain, ours) == (b"\xf6", "ö".encode())


def test_uploaded_application_gets_version_and_ca_bundle_variables() -> None:
    image = f"127.0.0.1:4250/shop:3f2a91c@sha256:{'0' * 64}"
    context = PreparedTaskResources(task_dir=Path("/"), work_dir=Path("/work"), files={}, python=Path("/trees/python"))

    def environment_of(*env: str) -> dict[str, str]:
        bundle = bundle_of("t1", ContainerSpec(image=image, command=("python",), env=env, isolation="none"))
        return dict(entry.partition("=")[::2] for entry in build_taskd_spec(bundle, (), context).env)

    variables = environment_of()
    assert variables["SWARMBUS_VERSION"] == "3f2a91c"
    assert variables["PYTHONUNBUFFERED"] == "1"
    assert variables["PATH"].startswith("/trees/python/bin:")
    assert variables.get("SSL_CERT_FILE") == next((each for each in CERTIFICATES if Path(each).exists()), None)
    assert environment_of("SSL_CERT_FILE=/own")["SSL_CERT_FILE"] == "/own"


def test_application_with_read_only_home_gets_runtime_directory_only_when_tmp_is_private(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("swarmbus.agent.drivers.isolation.sandbox._require_bubblewrap", lambda: ("bwrap",))

    def find_directory(isolation: IsolationSettings | None, **fields: object) -> str | None:
        bundle = bundle_of("t1", ContainerSpec(image="127.0.0.1:4250/shop:1", command=("gunicorn",), **fields))
        context = PreparedTaskResources(
            task_dir=Path("/tasks/t1"), work_dir=Path("/tasks/t1/work"), files={}, isolation=isolation
        )
        return dict(each.split("=", 1) for each in build_taskd_spec(bundle, (), context).env).get("XDG_RUNTIME_DIR")

    rootless = IsolationSettings(sandboxed=True)
    assert find_directory(rootless) == "/tmp"
    assert find_directory(rootless, env=("XDG_RUNTIME_DIR=/own",)) == "/own"
    assert find_directory(rootless, mounts=(Mount(type=MountType.BIND, source="/tmp", target="/tmp/"),)) is None
    assert find_directory(rootless, read_only=True) is None
    assert find_directory(IsolationSettings(sandboxed=True, uid=70000)) is None
    assert find_directory(None) is None
