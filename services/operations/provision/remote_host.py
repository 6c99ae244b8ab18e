"""Runs provisioning steps with a host's own Python, over ssh or locally. The host doesn't need swarmbus installed."""

from __future__ import annotations

import shlex
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from types import ModuleType
from typing import Any, TypeVar

import msgspec

from swarmbus.kit.errors import FailedPrecondition, Unavailable
from swarmbus.operations.provision import remote_install
from swarmbus.operations.ssh import SSH, SSH_COMMAND, ssh_target_args

_SSH_FAILED = 255
_ResponseT = TypeVar("_ResponseT")


class RemoteHost:
    """The local host, or a host that ssh can reach without prompting."""

    def __init__(self, target: str, *modules: ModuleType) -> None:
        """``target`` is the ssh target, or empty for the local host.

        The last of ``modules`` is the script to run. The others are the swarmbus modules that the script imports.
        """
        self.target = target.removeprefix(SSH)
        self._program = _bundle_modules_as_script(modules or (remote_install,))

    def __str__(self) -> str:
        return self.target or "the local host"

    def run_step(self, verb: str, response_type: type[_ResponseT], archive: bytes = b"", **request: Any) -> _ResponseT:
        """Run one step of the script on the host. Raises Unavailable or FailedPrecondition."""
        script = _build_bootstrap_script(len(self._program))
        argv = [*SSH_COMMAND, *ssh_target_args(self.target), f"sh -c {shlex.quote(script)}"]
        done = subprocess.run(
            argv if self.target else ["sh", "-c", script],
            input=self._program + msgspec.json.encode({"verb": verb, **request}) + b"\n" + archive,
            capture_output=True,
            check=False,
        )
        if done.returncode == 0:
            return msgspec.json.decode(done.stdout.splitlines()[-1], type=response_type)
        reason = remote_install.get_last_error_line(done.stderr.decode(errors="replace"))
        if done.returncode == _SSH_FAILED and self.target:
            raise Unavailable(f"cannot connect to {self}: {reason}")
        raise FailedPrecondition(f"{self}: {reason}")


def _bundle_modules_as_script(modules: Sequence[ModuleType]) -> bytes:
    """Return a script that runs the last module and makes the other modules importable by name."""
    *others, main = [(module.__name__, Path(str(module.__file__)).read_text(encoding="utf-8")) for module in modules]
    lines = ["import sys, types"]
    for name, text in others:
        lines.append(f"sys.modules[{name!r}] = types.ModuleType({name!r})")
        lines.append(f"exec({text!r}, sys.modules[{name!r}].__dict__)")
    return "\n".join([*lines, f"exec({main[1]!r})\n"]).encode()


def _build_bootstrap_script(length: int) -> str:
    """Return a POSIX shell script that makes Python read and run ``length`` bytes of code, as root if possible."""
    own = f"python{sys.version_info[0]}.{sys.version_info[1]}"
    loader = f"import sys; exec(sys.stdin.buffer.read({length}))"
    return (
        f"p=$(command -v {own} || command -v python3) || {{ echo 'there is no Python: install {own}' >&2; exit 1; }}; "
        's=; [ "$(id -u)" = 0 ] || ! sudo -n true 2>/dev/null || s="sudo -n"; '
        f'exec $s "$p" -I -c {shlex.quote(loader)}'
    )
