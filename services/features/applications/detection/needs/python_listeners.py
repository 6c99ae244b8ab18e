"""Finds the fixed port or the loopback address of a Python server."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

from swarmbus.features.applications.detection.needs.model import VariableNeed, VariableRole
from swarmbus.features.applications.detection.needs.python_program import Program
from swarmbus.features.applications.detection.needs.python_values import NONE, Value
from swarmbus.kit.model.workloads.app_variables import FIXED_PORT, LISTEN_ON_ALL

_COMMAND: Final = "the web command"
_LOOPBACK: Final = ("127.0.0.1", "localhost")
_ADDRESS: Final = re.compile(r"([\w.]*):([0-9]+)")
_OPTION: Final = re.compile(r"""\s(-[\w-]+)[ =]+["']?([^\s"'-][^\s"']*)""")
_DEFAULT_PORTS: Final = {"flask.Flask().run": 5000, "uvicorn.run": 8000}


class _Listener(NamedTuple):
    source: str
    host: str
    port: str


def list_listener_variables(program: Program, command: str, env: Mapping[str, str]) -> Iterator[VariableNeed]:
    """Yield the variables for a web command whose only server clearly has a fixed port."""
    if not command or re.search(r"\$|PORT", command):
        return
    if re.search(r"\bgunicorn ", command):
        found = None if "GUNICORN_CMD_ARGS" in env else _find_gunicorn_listener(program, command)
    elif re.search(r"\buvicorn ", command):
        hosts, ports = _list_options(command, "--host"), _list_options(command, "--port")
        is_unclear = re.search(r"--(?:uds|fd)\b", command) or any(each.startswith("UVICORN_") for each in env)
        found = None if is_unclear else _Listener(_COMMAND, [_LOOPBACK[0], *hosts][-1], ["8000", *ports][-1])
    else:
        found = _find_script_listener(program, env)
    if found is None or not re.fullmatch(r"[1-9][0-9]{1,4}", found.port) or not found.source.isprintable():
        return
    yield VariableNeed(FIXED_PORT, VariableRole.PRODUCTION, found.source, found.port)
    if found.host in _LOOPBACK:
        warning = f"{LISTEN_ON_ALL} lets other computers reach the server that {found.source} limits to localhost"
        yield VariableNeed(LISTEN_ON_ALL, VariableRole.PRODUCTION, found.source, "1", warning=warning)


def _list_options(command: str, *names: str) -> list[str]:
    return [value for name, value in _OPTION.findall(command) if name in names]


def _find_gunicorn_listener(program: Program, command: str) -> _Listener | None:
    source, addresses = _COMMAND, _list_options(command, "-b", "--bind")
    if not addresses:
        source = ["gunicorn.conf.py", *_list_options(command, "-c", "--config")][-1]
        if re.search(r"\bcd ", command):
            source = posixpath.join(program.modules.root, source)
        values = re.findall(r"(?m)^[ \t]*bind *=([^#\n]*)", program.modules.read(source))
        addresses = [each.strip("[]\"' \r") for each in values]
    found = _ADDRESS.fullmatch(addresses[0]) if len(addresses) == 1 else None
    return _Listener(source, found[1], found[2]) if found else None


def _find_script_listener(program: Program, env: Mapping[str, str]) -> _Listener | None:
    if program.entry is None or not program.entry.is_script:
        return None
    run = program.evaluate(env)
    calls = [each for each in run.calls if each.name in _DEFAULT_PORTS]
    if len(calls) != 1 or "PORT" in run.environment.reads:
        return None
    call = calls[0]
    # Flask's debugger runs code for its visitors, so a setup never makes it reachable.
    has_debugger = call.keywords.get("debug", run.settings.get("DEBUG", NONE)).data
    if has_debugger or len(call.args) > (call.name == "uvicorn.run"):
        return None
    port = call.keywords.get("port", Value(_DEFAULT_PORTS[call.name]))
    host = call.keywords.get("host", Value(_LOOPBACK[0]))
    return None if port.reads or not port.is_known else _Listener(call.file, host.text, str(port.data))
