"""The AppArmor profile in which a root node creates sandboxes on Ubuntu. Run this module with `install` or `remove`.

Since 25.04, Ubuntu attaches a profile to /usr/bin/bwrap that denies all capabilities to its children, even for root, so
a sandbox can't switch to the task's user. A root node therefore starts bubblewrap in another profile, with aa-exec. The
installer sends this module to hosts, so it uses only the standard library.

Invariants: the host's profiles and settings aren't changed. The profile is attached to no program and denies user
namespaces, which root doesn't need, so a user who enters it gains nothing.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

NAME = "swarmbus-sandbox"
PROFILE_FILE = Path("/etc/apparmor.d", NAME)
PROFILE = f"""\
# Installed by swarmbus, which runs bubblewrap and its tasks in this profile. It grants nothing that an unconfined
# process lacks.

# With an older ABI, the kernel wouldn't enforce the rule for user namespaces.
abi <abi/4.0>,

profile {NAME} flags=(attach_disconnected,mediate_deleted) {{
  audit deny userns,

  # bubblewrap builds the sandbox, and then drops the capabilities that the task doesn't request.
  capability,
  mount,
  umount,
  pivot_root,

  # A task is an arbitrary program. Its user and its sandbox restrict it.
  /{{,**}} rwlkmix,
  network,
  unix,
  dbus,
  mqueue,
  io_uring,
  signal,
  ptrace,
}}
"""
USERNS_RESTRICTION = Path("/proc/sys/kernel/apparmor_restrict_unprivileged_userns")
"""Only Ubuntu's kernels have this setting."""
_LOADED_PROFILES = Path("/sys/kernel/security/apparmor/profiles")
_PATH = "/usr/local/sbin:/usr/sbin:/usr/bin:/sbin:/bin"


def list_loaded_profiles() -> set[str]:
    """Return the names of the kernel's profiles. There are none without AppArmor or without root."""
    try:
        lines = _LOADED_PROFILES.read_text(errors="replace").splitlines() if os.geteuid() == 0 else []
    except OSError:
        return set()
    return {line.rpartition(" (")[0] for line in lines}


def is_bubblewrap_restricted() -> bool:
    return "unpriv_bwrap" in list_loaded_profiles()


def build_profile_args() -> tuple[str, ...]:
    """Return the arguments that prefix bubblewrap's command, if the host needs the profile and has it."""
    is_used = is_bubblewrap_restricted() and NAME in list_loaded_profiles()
    program = shutil.which("aa-exec", path=_PATH) if is_used else None
    return (program, "-p", NAME, "--") if program else ()


def install_profile() -> str:
    """Install and load the profile if necessary, and return a message if that changed the host. Raises OSError.

    Ubuntu 24.04 doesn't restrict root's bubblewrap, but gets the profile too, for its next distribution upgrade.
    """
    loaded = list_loaded_profiles()
    if not is_bubblewrap_restricted() and "unprivileged_userns" not in loaded:
        return ""
    if NAME in loaded and PROFILE_FILE.exists() and PROFILE_FILE.read_text(errors="replace") == PROFILE:
        return ""
    # Load the profile first, because a file that the parser rejects would fail apparmor.service at each boot.
    _run_parser("--replace")
    staging = PROFILE_FILE.with_name(f".{NAME}")
    staging.write_text(PROFILE)
    staging.chmod(0o644)
    staging.replace(PROFILE_FILE)
    return f"installed the AppArmor profile {PROFILE_FILE}, which only the node's sandboxes use"


def remove_profile() -> None:
    """Unload and delete the profile, if it is installed. Raises OSError."""
    if NAME in list_loaded_profiles():
        _run_parser("--remove")
    if os.geteuid() == 0 and PROFILE_FILE.exists():
        PROFILE_FILE.unlink()


def _run_parser(action: str) -> None:
    command = (shutil.which("apparmor_parser", path=_PATH) or "apparmor_parser", "--skip-cache", action)
    done = subprocess.run(command, input=PROFILE, capture_output=True, text=True, errors="replace", check=False)
    if done.returncode:
        raise OSError(f"`apparmor_parser {action}` failed for the profile {NAME}: {' '.join(done.stderr.split())}")


def main(arguments: list[str]) -> None:
    if arguments not in (["install"], ["remove"]) or os.geteuid():
        sys.exit("run this command as root, with the argument `install` or `remove`")
    try:
        if arguments == ["remove"]:
            remove_profile()
        else:
            message = install_profile()
            sys.stdout.write(message and f"{message}\n")
    except OSError as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main(sys.argv[1:])
