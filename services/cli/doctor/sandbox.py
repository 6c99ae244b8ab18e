"""Checks that native processes can run in a sandbox, with the command lines that the process driver uses."""

from __future__ import annotations

import os
import shutil
import sys
from contextlib import suppress

from swarmbus.agent.drivers.isolation import sandbox
from swarmbus.cli.doctor.findings import DiagnosticFinding, error_finding, ok_finding, warning_finding
from swarmbus.kit.model.status.remedy import Remedy, host_command, host_script, suggest
from swarmbus.kit.runtime.host import apparmor

_LOAD_UBUNTU_PROFILE = (
    "apt-get install -y apparmor-profiles && cp /usr/share/apparmor/extra-profiles/bwrap-userns-restrict "
    "/etc/apparmor.d/ && apparmor_parser -r /etc/apparmor.d/bwrap-userns-restrict"
)
"""Lets an ordinary user run bubblewrap on Ubuntu 24.04, as later releases do. Its children get no capabilities."""
_EFFECT = "native processes have no sandbox, so a root node rejects them by default, and others don't isolate them"


async def check_sandbox_support() -> DiagnosticFinding:
    if reason := await sandbox.unavailable_reason():
        return warning_finding(
            "sandbox", f"{_EFFECT}: {reason}", suggest(suggest_remedy(reason), "; then restart the node")
        )
    try:
        problem = await sandbox.find_exec_problem()
    except TimeoutError:
        message = f"a test sandbox did not respond within {sandbox.PROBE_TIMEOUT_S:g} s"
        return warning_finding("sandbox", message, "check the host's load, and check for hung network mounts")
    if problem:
        message = f"`swarmctl exec` and health check commands fail in a sandbox: {problem}"
        return error_finding("sandbox", message, "upgrade util-linux, or use --isolation none for those services")
    return ok_finding("sandbox", "native processes can run in a sandbox, and commands can enter it")


def suggest_remedy(reason: str) -> Remedy:
    """Return the likely cause and the fix for the error that the sandbox probe reported."""
    if not all(shutil.which(program, path=sandbox.SYSTEM_PATH) for program in ("bwrap", "nsenter")):
        return suggest("install the packages bubblewrap and util-linux")
    if "unknown option" in reason.lower():
        return suggest("this bubblewrap is too old: install version 0.5.0 or newer")
    if apparmor.is_bubblewrap_restricted() and not apparmor.build_profile_args():
        return suggest(
            "AppArmor prevents a sandbox from changing its user: to install a profile for the node's sandboxes, run ",
            host_command("", sys.executable, "-P", "-m", apparmor.__name__, "install"),
            " as root",
        )
    if reason.startswith("setpriv") or apparmor.build_profile_args():
        return suggest("a security module may restrict the sandbox: look for bwrap or setpriv in the audit log")
    if os.geteuid() == 0:
        return suggest(
            "root cannot create namespaces here: if the node runs in a container, make the container privileged"
        )
    with suppress(OSError):  # Only Ubuntu's kernels have this setting.
        if apparmor.USERNS_RESTRICTION.read_text().strip() == "1":
            return suggest(
                "AppArmor restricts user namespaces: run the node as root, or run ",
                host_script(_LOAD_UBUNTU_PROFILE),
                " as root",
            )
    return suggest("run the node as root, or allow user namespaces (sysctl user.max_user_namespaces)")
