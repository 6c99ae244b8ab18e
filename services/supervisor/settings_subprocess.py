"""Reads a node's settings in a subprocess while the main process continues with its imports.

This keeps the settings library, which uses more memory than an idle node process, out of the long-running process.
"""

from __future__ import annotations

import os
import sys
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec

from swarmbus.kit.errors import InvalidArgument, Problem
from swarmbus.kit.lifecycle.exit_codes import ExitCode
from swarmbus.kit.lifecycle.settings import SecretString, parse_setting_value
from swarmbus.supervisor.config import NodeSettings


class SettingsSubprocess:
    def __init__(self, read: Callable[[], NodeSettings]) -> None:
        """Start reading the settings. This forks, so the process must not have any threads yet."""
        self._read_pipe, write_pipe = os.pipe()
        self._pid = os.fork()
        if self._pid == 0:
            _read_and_send(read, write_pipe)
        os.close(write_pipe)

    def wait_for_settings(self) -> NodeSettings:
        """Wait for the settings. Raises InvalidArgument listing every error."""
        try:
            return receive_settings(self._read_pipe)
        finally:
            os.waitpid(self._pid, 0)


def send_settings(pipe: int, result: NodeSettings | InvalidArgument) -> None:
    """Write the settings, or their problems, to a pipe and close it."""
    message = {"problems": result.problems} if isinstance(result, InvalidArgument) else {"settings": result}
    with open(pipe, "wb") as stream:
        stream.write(msgspec.json.encode(message, enc_hook=_encode_secret_or_path))


def receive_settings(pipe: int) -> NodeSettings:
    """Read the settings from a pipe and close it. Raises InvalidArgument, and exits if the sender failed."""
    with open(pipe, "rb") as stream:
        data = stream.read()
    if not data:  # Exit without a message, because the sending process has already printed the error.
        sys.exit(ExitCode.CRASH)
    message = msgspec.json.decode(data)
    if "problems" in message:
        raise InvalidArgument.of(msgspec.convert(message["problems"], tuple[Problem, ...]))
    return parse_setting_value(NodeSettings, message["settings"])  # type: ignore[return-value]


def _read_and_send(read: Callable[[], NodeSettings], write_pipe: int) -> None:
    """Read the settings, send them to the parent, and exit."""
    try:
        send_settings(write_pipe, read())
    except InvalidArgument as error:
        send_settings(write_pipe, error)
    except KeyboardInterrupt:  # The parent receives the signal too, and reports it.
        pass
    except BaseException:  # noqa: BLE001 - the fork must exit here on any error
        traceback.print_exc()
    finally:
        sys.stderr.flush()
        os._exit(0)


def _encode_secret_or_path(value: Any) -> str:
    if isinstance(value, SecretString):
        return value.get_secret_value()
    assert isinstance(value, Path), f"settings do not hold {type(value)}"
    return str(value)
