"""Tests the sandbox probe and ``supervisor doctor`` on hosts whose programs are old or restricted.

Wrappers around the real programs, in a private mount namespace, simulate those hosts.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from swarmbus.agent.drivers.isolation import sandbox
from swarmbus.kit.runtime.host import apparmor
from tests.support.fakes.apparmor import SIMULATE_UBUNTU
from tests.support.hosts.server_image import APPARMOR
from tests.support.running import run_async
from tests.support.waiting import scaled

pytestmark = [pytest.mark.ci, pytest.mark.skipif(os.geteuid() != 0, reason="needs root")]
WITHOUT_CAPABILITIES = """#!/bin/bash
test -z "$PROFILE" || exec {real} "$@"
options=()
while [ "$1" != -- ]; do options+=("$1"); shift; done
exec {real} "${{options[@]}}" --cap-drop ALL "$@"
"""
"""A bubblewrap whose children have no capabilities, as under Ubuntu's AppArmor profile, unless it runs in another one."""
WITHOUT_OPTION = """#!/bin/sh
test "$1" != --help || {{ {real} --help | grep -v -e {option}; exit 0; }}
case " $* " in *" {option}"*) echo "{name}: Unknown option {option}" >&2; exit 1 ;; esac
exec {real} "$@"
"""
INSTALL_PROFILE = f"{sys.executable} -P -m {apparmor.__name__} install"
_HOST = """
mount --bind "$1/bin" /usr/local/sbin
test ! -e "$1/setup" || . "$1/setup"
shift
exec "$@"
"""
_REPORT = """
import json
from swarmbus.agent.drivers.api import Rejected
from swarmbus.cli.doctor.sandbox import check_sandbox_support
from swarmbus.kit.model.specs import ContainerSpec, Mount
from swarmbus.kit.model.states import MountType
from tests.support.components.process_tasks import bundle_of, run, text_of

async def report(driver):
    finding = await check_sandbox_support()
    seen = {"doctor": f"{finding.level}: {finding.what}: {finding.remedy}"}
    sized = (Mount(type=MountType.TMPFS, target="/mnt", tmpfs_size_bytes=4096),)
    for name, fields in {
        "default": {"isolation": "process"},
        "required": {"isolation": "sandbox"},
        "sized": {"isolation": "sandbox", "mounts": sized},
    }.items():
        try:
            task = await driver.running(bundle_of(name, ContainerSpec(command=("id", "-u"), **fields)))
            await task.wait()
            seen[name] = "".join(await text_of(task))
        except Rejected as error:
            seen[name] = f"rejected: {error}"
    print(json.dumps(seen))

run(report)
"""


@pytest.fixture(autouse=True)
def _require_sandbox() -> None:
    if reason := run_async(sandbox.unavailable_reason()):
        pytest.skip(f"this host doesn't support sandboxes: {reason}")


def observe_host(directory: Path, name: str, wrapper: str, option: str = "") -> dict[str, str]:
    """Return the doctor's finding and the output of three tasks, on a host where a wrapper replaces a program."""
    (directory / "bin").mkdir()
    (directory / "bin" / name).write_text(wrapper.format(real=shutil.which(name), name=name, option=option))
    (directory / "bin" / name).chmod(0o755)
    done = subprocess.run(
        ("unshare", "--mount", "sh", "-ec", _HOST, "sh", directory, sys.executable, "-c", _REPORT),
        env={**os.environ, "TMPDIR": "/var/tmp"},  # A task without a sandbox must be able to reach its directory.
        capture_output=True,
        text=True,
        timeout=scaled(60),
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return {**json.loads(done.stdout), "log": done.stderr}


@pytest.mark.parametrize(
    ("wrapper", "setup", "remedy"),
    [
        (WITHOUT_CAPABILITIES, SIMULATE_UBUNTU, f"`{INSTALL_PROFILE}` as root"),
        (WITHOUT_OPTION, "", "install version 0.5.0 or newer"),
    ],
    ids=["apparmor", "old-bubblewrap"],
)
def test_unusable_sandbox_is_reported_and_rejects_tasks_that_require_it(
    tmp_path: Path, wrapper: str, setup: str, remedy: str
) -> None:
    (tmp_path / "setup").write_text(setup)
    seen = observe_host(tmp_path, "bwrap", wrapper, "--perms")
    assert seen["doctor"].startswith("warning: native processes have no sandbox")
    assert remedy in seen["doctor"]
    assert "rejected: this node cannot isolate the task" in seen["default"]
    assert "rejected: container.isolation: this node cannot create a sandbox" in seen["required"]
    assert "native processes have no sandbox" in seen["log"]


def test_sandbox_works_under_apparmor_after_suggested_command(tmp_path: Path) -> None:
    (tmp_path / "setup").write_text(f"{SIMULATE_UBUNTU}\n{INSTALL_PROFILE} >&2")
    seen = observe_host(tmp_path, "bwrap", WITHOUT_CAPABILITIES)
    assert "installed the AppArmor profile /etc/apparmor.d/swarmbus-sandbox" in seen["log"]
    assert seen["doctor"].startswith("fine")
    assert (int(seen["default"]) != 0, seen["required"]) == (True, "0")


@pytest.mark.skipif(not APPARMOR.exists(), reason="needs AppArmor's parser: run `make test-deps`")
def test_apparmor_profile_compiles_and_has_rules_of_upstream_profile_except_user_namespaces() -> None:
    def parse(profile: str, *options: str) -> set[str]:
        parser = ("chroot", APPARMOR, "/usr/sbin/apparmor_parser", "--skip-kernel-load", "--skip-cache")
        command = (*parser, "--kernel-features=/etc/apparmor.d/abi/4.0", *options)
        done = subprocess.run(command, input=profile, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stderr
        return {line.removeprefix("allow ") for line in done.stdout.splitlines() if line.endswith(",")}

    parse(apparmor.PROFILE)
    upstream = next(APPARMOR.rglob("bwrap-userns-restrict")).read_text()
    assert "profile unpriv_bwrap " in upstream, "a node detects the restriction by this name"
    ours, theirs = parse(apparmor.PROFILE, "--debug"), parse(upstream, "--debug")
    assert (ours - theirs, theirs - ours) == ({"deny userns,"}, {"userns,"})


def test_sandbox_can_be_entered_when_nsenter_lacks_wdns(tmp_path: Path) -> None:
    assert observe_host(tmp_path, "nsenter", WITHOUT_OPTION, "--wdns")["doctor"].startswith("fine")


def test_sandbox_is_kept_and_doctor_reports_problem_when_it_cannot_be_entered(tmp_path: Path) -> None:
    seen = observe_host(tmp_path, "nsenter", WITHOUT_OPTION, "--mount")
    assert seen["doctor"].startswith("problem: `swarmctl exec` and health check commands fail")
    assert seen["required"] == "0"


def test_tmpfs_size_option_is_rejected_when_bubblewrap_is_too_old(tmp_path: Path) -> None:
    seen = observe_host(tmp_path, "bwrap", WITHOUT_OPTION, "--size")
    assert seen["required"] == "0"
    assert "a tmpfs size requires bubblewrap 0.7.0" in seen["sized"]
