"""Runs provisioning steps with a host's own Python, over ssh or locally. The host doesn't need swarmbus installed."""

from __future__ import annotations

import subprocess
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from tempfile import TemporaryFile
from types import ModuleType
from typing import Any

import msgspec

from swarmbus.kit.errors import FailedPrecondition, Unavailable
from swarmbus.kit.model.syntax.json_decoding import decode_json
from swarmbus.kit.runtime.host import apparmor
from swarmbus.kit.wire.codec import prepare_type
from swarmbus.operations.provision import remote_install, remote_python
from swarmbus.operations.ssh import command, sharing
from swarmbus.operations.ssh.addresses import SSH

_TERMINAL = threading.Lock()
"""Held while ssh may prompt, because hosts are contacted in parallel."""


class PythonMissing(FailedPrecondition):
    """A host has no Python that can run a step."""


class RemoteHost:
    """The local host, or a host that ssh can reach."""

    def __init__(self, target: str, *modules: ModuleType, is_interactive: bool = True) -> None:
        """``target`` is the ssh target, or empty for the local host.

        The last of ``modules`` is the script to run. The others are the swarmbus modules that the script imports.
        Without ``is_interactive``, a login that needs a prompt fails.
        """
        self.target = target.removeprefix(SSH)
        self._script = command.bundle_modules_as_script((apparmor, remote_python, *(modules or (remote_install,))))
        self._is_interactive = is_interactive
        self._may_prompt = False

    def __str__(self) -> str:
        return self.target or "the local host"

    def with_script(self, *modules: ModuleType) -> RemoteHost:
        """Return the same host with another script."""
        host = RemoteHost(self.target, *modules, is_interactive=self._is_interactive)
        host._may_prompt = self._may_prompt
        return host

    def run_step[ResponseT](
        self, verb: str, response_type: type[ResponseT], archive: bytes = b"", **request: Any
    ) -> ResponseT:
        """Run one step of the script on the host. Raises Unavailable or FailedPrecondition."""
        data = self._encode_request(verb, request) + archive
        done = self._run(partial(command.build_script_command, self.target, self._script), data)
        return self._decode_response(verb, response_type, done)

    @contextmanager
    def hold_step[ResponseT](self, verb: str, response_type: type[ResponseT], **request: Any) -> Iterator[ResponseT]:
        """Run a step that continues after its response, until its input closes. An earlier step must have logged in."""
        argv = command.build_script_command(self.target, self._script, may_prompt=self._may_prompt)
        pipe, output, prefix = subprocess.PIPE, b"", remote_install.RESPONSE_PREFIX.encode()
        with (
            TemporaryFile() as errors,
            subprocess.Popen(argv, bufsize=0, stdin=pipe, stdout=pipe, stderr=errors) as ssh,
        ):
            assert ssh.stdin is not None, "stdin is a pipe"
            assert ssh.stdout is not None, "stdout is a pipe"
            with _TERMINAL if self._may_prompt else nullcontext():
                with suppress(BrokenPipeError):  # If ssh has already exited, its error is reported below.
                    ssh.stdin.write(self._encode_request(verb, request))
                while prefix not in output and (line := ssh.stdout.readline()):
                    output += line
            code = 0 if prefix in output else ssh.wait()
            errors.seek(0)
            yield self._decode_response(
                verb, response_type, subprocess.CompletedProcess(argv, code, output, errors.read())
            )

    def _encode_request(self, verb: str, request: dict[str, Any]) -> bytes:
        return command.build_script_input(self._script) + msgspec.json.encode({"verb": verb, **request}) + b"\n"

    def _decode_response[ResponseT](
        self, verb: str, response_type: type[ResponseT], done: subprocess.CompletedProcess[bytes]
    ) -> ResponseT:
        return decode_json(
            self._read_response(done),
            prepare_type(response_type),
            FailedPrecondition,
            f"{self}: the response to the {verb} step is invalid",
        )

    def run_shell(self, commands: Sequence[str], archive: bytes = b"") -> str:
        """Run shell commands, which need no Python, and return their response. Raises like ``run_step``."""
        data = "; ".join(commands).encode() + b"\n" + archive
        done = self._run(partial(command.build_shell_command, self.target), data)
        return self._read_response(done).decode(errors="replace")

    def _read_response(self, done: subprocess.CompletedProcess[bytes]) -> bytes:
        _, has_started, output = done.stdout.partition(command.MARKER)
        if not has_started:
            reason = command.describe_start_failure(done.returncode, done.stdout, done.stderr)
        elif done.returncode:
            reason = remote_install.get_last_error_line(done.stderr.decode(errors="replace"))
        else:
            # Find the response by its prefix, because a background job of the remote login script may print before or
            # after it.
            return output.partition(remote_install.RESPONSE_PREFIX.encode())[2].partition(b"\n")[0]
        if done.returncode == command.NO_PYTHON and not has_started:
            raise PythonMissing(f"{self}: {reason}")
        if done.returncode != command.SSH_FAILED or not self.target:
            raise FailedPrecondition(f"{self}: {reason}")
        failure = Unavailable(f"{'lost the connection to' if has_started else 'cannot connect to'} {self}: {reason}")
        for hint in (*command.suggest_login_fixes(self.target, reason), *sharing.suggest_rate_limit(reason)):
            failure.add_note(hint)
        raise failure

    def _run(self, build_command: Callable[..., list[str]], data: bytes) -> subprocess.CompletedProcess[bytes]:
        """Run a command. If the login needs a prompt and there is a terminal, try again and let ssh prompt."""

        def run() -> subprocess.CompletedProcess[bytes]:
            if errors := command.log_in(self.target, may_prompt=self._may_prompt):
                return subprocess.CompletedProcess((), command.SSH_FAILED, b"", errors.encode())
            argv = build_command(may_prompt=self._may_prompt)
            return subprocess.run(argv, input=data, capture_output=True, check=False)

        if not self._may_prompt:
            done = run()
            has_logged_in = done.returncode != command.SSH_FAILED or command.MARKER in done.stdout
            error = done.stderr.decode(errors="replace")
            if has_logged_in or not self._is_interactive or not command.should_retry_with_prompt(error):
                return done
            self._may_prompt = True
        with _TERMINAL:
            return run()
