"""Builds the command that runs a Python script on a host, over ssh or locally, and explains why it failed to start.

The command must work wherever ``ssh HOST COMMAND`` does:

- The login shell may be csh or fish, so the command is one line in single quotes, without ``!`` or a backslash.
  Everything else is sent on standard input.
- Login scripts may print anything, so the script's own output starts after ``MARKER``.
- The user's configuration may be meant for interactive sessions, so options that interfere are overridden.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Sequence
from functools import lru_cache
from pathlib import Path
from types import ModuleType

from swarmbus.kit.errors import FailedPrecondition
from swarmbus.operations.ssh import sharing
from swarmbus.operations.ssh.addresses import ssh_target_args

MARKER = b"swarmbus-script-output-follows\n"
SSH_FAILED = 255
"""The exit code of ssh if the connection fails."""
CONNECT_TIMEOUT_S = 10
"""Applies unless the user's configuration sets ``ConnectTimeout``."""
LOGIN_TIMEOUT_S = 20.0
"""The time for authentication and login scripts, in addition to the connection timeout. A prompt has no time limit."""
KEEPALIVE_S = 5
"""The interval between keepalive messages. ssh exits after four intervals without a response."""
PYTHON_MIN = (3, 15)
NO_PYTHON = 127
"""The exit code of the command if the host has no usable Python."""
_OVERRIDES = {
    "clearallforwardings": "yes",
    "forkafterauthentication": "no",
    "forwardx11": "no",
    "permitlocalcommand": "no",
    "remotecommand": "none",
    "sessiontype": "default",
    "stdinnull": "no",
}
_FIND_SUDO = 's=; [ "$(id -u)" = 0 ] || [ -w "$file" ] || { sudo -n true </dev/null >/dev/null 2>&1 && s="sudo -n"; }'
_PROMPT_ERRORS = {
    "Host key verification failed": "run `{ssh}` once, and verify the host's key",
    "Permission denied (": "check that `{ssh}` logs in without a prompt: use ssh-copy-id or ssh-add",
}
"""The errors that a prompt may resolve, with the hints for when there is no terminal."""


def log_in(target: str, *, may_prompt: bool, keepalive_s: int = KEEPALIVE_S, is_detached: bool = False) -> str:
    """Open the connection that the commands for a target share, unless it is open. Return ssh's errors if that fails.

    Call this before building a command. With ``is_detached``, not even a jump host can prompt on the terminal.
    """
    if not target or "controlmaster" not in read_ssh_config(target) or _has_own_master(target):
        return ""
    arguments = (*_build_options(target, may_prompt=may_prompt, keepalive_s=keepalive_s), *ssh_target_args(target))
    timeout_s = get_connect_timeout_s(target) + LOGIN_TIMEOUT_S if is_detached else None
    return sharing.connect(_identify_login(target), arguments, timeout_s, is_detached=is_detached)


def _has_own_master(target: str) -> bool:
    """Return whether the user's configuration shares a connection that lasts, which can save a second factor."""
    config = read_ssh_config(target)
    if "controlpath" not in config:
        return False
    if config["controlmaster"] in {"auto", "autoask"} and config.get("controlpersist", "no") != "no":
        return True
    check = ("ssh", "-O", "check", *ssh_target_args(target))
    return not subprocess.run(check, stdin=subprocess.DEVNULL, capture_output=True, check=False).returncode


def _identify_login(target: str) -> frozenset[tuple[str, str]]:
    """Return a key that is equal for all spellings of a login, such as an alias and its address."""
    return frozenset(each for each in read_ssh_config(target).items() if each[0] != "host")


def build_script_command(
    target: str, script: bytes, *, may_prompt: bool = False, keepalive_s: int = KEEPALIVE_S
) -> list[str]:
    """Return the command that runs a script on the host at ``target``, or on this host if ``target`` is empty.

    The command's standard input must start with the result of ``build_script_input``.
    """
    bootstrap = _build_bootstrap(len(script))
    if not target:
        return ["sh", "-c", bootstrap, "sh", sys.executable]
    return _build_ssh_command(target, bootstrap, (), may_prompt=may_prompt, keepalive_s=keepalive_s)


def build_shell_command(target: str, *, may_prompt: bool) -> list[str]:
    """Return the command that runs the first line of its input in a shell on a host, as root if possible."""
    run = f'file=; read -r line; {_FIND_SUDO}; echo {MARKER.decode().strip()}; exec $s sh -c "$line"'
    if not target:
        return ["sh", "-c", run]
    return _build_ssh_command(target, run, (), may_prompt=may_prompt, keepalive_s=KEEPALIVE_S)


def build_forwarding_command(target: str, local: Path, remote: str, *, may_prompt: bool, keepalive_s: int) -> list[str]:
    """Return the command that forwards a local socket to a socket on a host, which needs no Python there.

    The command prints ``MARKER`` when it is ready, and exits when its input closes. ssh can't clear the forwardings in
    the user's configuration without clearing this one, so they apply too, but may fail.
    """
    options = ("-oClearAllForwardings=no", "-oExitOnForwardFailure=no", "-L", f"{local}:{remote}")
    wait = f"echo {MARKER.decode().strip()}; read -r line"
    return _build_ssh_command(target, wait, options, may_prompt=may_prompt, keepalive_s=keepalive_s)


def _build_ssh_command(
    target: str, shell_command: str, first_options: Sequence[str], *, may_prompt: bool, keepalive_s: int
) -> list[str]:
    """Return an ssh command. ``first_options`` take precedence, because ssh uses the first value of each option."""
    options = _build_options(target, may_prompt=may_prompt, keepalive_s=keepalive_s)
    options += sharing.get_options(_identify_login(target))
    return ["ssh", "-T", *first_options, *options, *ssh_target_args(target), f"sh -c '{shell_command}'"]


def _build_options(target: str, *, may_prompt: bool, keepalive_s: int) -> list[str]:
    # Override only options that this ssh lists, because an older ssh rejects the others.
    options = [f"-o{name}={value}" for name, value in _OVERRIDES.items() if name in read_ssh_config(target)]
    options += [f"-oConnectTimeout={get_connect_timeout_s(target)}", "-oServerAliveCountMax=3"]
    options += [f"-oServerAliveInterval={keepalive_s}"]
    if not may_prompt:
        options += ["-oBatchMode=yes"]
    return options


def build_script_input(script: bytes, without_sudo_if_writable: str = "") -> bytes:
    """Return the start of the command's input. The script runs as root if possible, unless that file is writable."""
    return os.fsencode(without_sudo_if_writable) + b"\n" + script


def bundle_modules_as_script(modules: Sequence[ModuleType]) -> bytes:
    """Return a script that runs the last module and makes the other modules importable by name."""
    *others, main = [(module.__name__, Path(str(module.__file__)).read_text(encoding="utf-8")) for module in modules]
    lines = ["import sys, types"]
    for name, text in others:
        lines.append(f"sys.modules[{name!r}] = types.ModuleType({name!r})")
        lines.append(f"exec({text!r}, sys.modules[{name!r}].__dict__)")
    return "\n".join([*lines, f"exec({main[1]!r})\n"]).encode()


def get_connect_timeout_s(target: str) -> int:
    configured = read_ssh_config(target).get("connecttimeout", "")
    return (int(configured) if configured.isdigit() else 0) or CONNECT_TIMEOUT_S


def describe_start_failure(code: int | None, stdout: bytes, stderr: bytes) -> str:
    """Return the reason that the command exited before the script started.

    Standard output is included, because a forced command, as cloud images have for root, prints its reason there.
    """
    streams = (stderr,) if code in {SSH_FAILED, NO_PYTHON} and stderr.strip() else (stdout, stderr)
    lines = [text.decode(errors="replace").strip().splitlines()[-1].strip() for text in streams if text.strip()]
    return "; ".join(lines) or f"the login exited with code {code} without running the command"


def should_retry_with_prompt(reason: str) -> bool:
    """Return whether ssh failed for lack of a password or a confirmation, and has a terminal to prompt on."""
    return any(error in reason for error in _PROMPT_ERRORS) and os.isatty(2)


def suggest_login_fixes(target: str, reason: str) -> list[str]:
    """Return the hints for an ssh error."""
    ssh = " ".join(("ssh", *(each for each in ssh_target_args(target) if each != "--")))
    return [hint.format(ssh=ssh) for error, hint in _PROMPT_ERRORS.items() if error in reason]


@lru_cache(maxsize=1024)
def read_ssh_config(target: str) -> dict[str, str]:
    """Return the user's effective ssh options for a target. If they are invalid, the real command reports that."""
    try:
        done = subprocess.run(
            ("ssh", "-G", *ssh_target_args(target)), stdin=subprocess.DEVNULL, capture_output=True, check=False
        )
    except OSError as error:
        raise FailedPrecondition(f"cannot run ssh: {error.strerror}; install the OpenSSH client") from None
    return dict(line.partition(" ")[::2] for line in done.stdout.decode(errors="replace").splitlines())


def _build_bootstrap(length: int) -> str:
    """Return a shell command that finds Python, and makes it read and run ``length`` bytes of code.

    The local Python version is preferred, because its packages can be copied. A prerelease doesn't count, and neither
    does Debian's python3-minimal, which lacks most of the standard library. The Python of an installation is used only
    if root or the login user owns it, because its owner could otherwise gain that user's privileges. A Python from 3.7
    on is the last resort: it is enough for everything but a new installation. The command's argument, if any, is one
    more candidate.
    """
    major, minor = PYTHON_MIN
    minors = (sys.version_info.minor, *range(minor, 20), *range(minor - 1, 10, -1))
    own, *others = dict.fromkeys(f"python{major}.{each}" for each in minors)
    loader = f"import sys; print(sys.argv[1], flush=True); exec(sys.stdin.buffer.read({length}))"
    return "; ".join(
        (
            "read -r file",
            'try() { p=$(command -v "$1") && "$p" -IS -c "import json, sys; v = sys.hexversion; sys.exit($2)" 2>/dev/null; }',
            f'search() {{ for n in {own} python3 {" ".join(others)}; do try $n "$1" && return; done',
            'for h in /opt/swarmbus "$HOME/.local/share/swarmbus"; do for d in "$h.upload" "$h" "$h.python"',
            'do { [ -O "$d" ] || [ "$(stat -Lc %u "$d" 2>/dev/null)" = 0 ]; } && try "$d/bin/python3" "$1" && return',
            "done; done; false; }",
            f'old="v < {3 << 24 | 7 << 16}"',
            f'find_python() {{ search "v < {major << 24 | minor << 16} or v % 256 < 240" || search "$old" || try "$1" "$old"; }}',
            f'find_python "$1" </dev/null || {{ echo "cannot find Python 3.7 or newer: install it on the host" >&2; exit {NO_PYTHON}; }}',
            _FIND_SUDO,
            f'exec $s "$p" -I -c "{loader}" {MARKER.decode().strip()} "$SSH_CONNECTION"',
        )
    )
