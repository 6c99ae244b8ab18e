"""Finds the programs that an application's start commands run, to decide which runtimes the application needs."""

from __future__ import annotations

import posixpath
import re
from typing import Final

from swarmbus.operations.images.toolchain import BuildRequest

_SCRIPT_BYTES_MAX: Final = 64 << 10
_TOKEN: Final = re.compile(r"[\w./@+-]+")


def list_command_tokens(request: BuildRequest) -> frozenset[str]:
    """Return the names and paths in the start commands and in the scripts that those commands name.

    Only the first line of a script counts, unless it is a shell script.
    """
    tokens = _split_tokens("\n".join(request.start_commands))
    for name in tokens.intersection(request.files):
        if not (request.directory / name).is_file():
            continue
        with (request.directory / name).open("rb") as file:
            text = file.read(_SCRIPT_BYTES_MAX).decode(errors="replace")
        shebang = text.partition("\n")[0] if text.startswith("#!") else ""
        is_shell_script = name.endswith(".sh") or re.search(r"sh\b", shebang)
        body = re.sub(r"(?m)^\s*#.*", "", text) if is_shell_script else ""
        tokens |= _split_tokens(f"{shebang} {body}")
    return tokens


def is_disabled(request: BuildRequest, variable: str) -> bool:
    """Return whether a variable of the application turns a language off."""
    return request.env.get(variable, "").lower() not in {"", "0", "false"}


def _split_tokens(text: str) -> frozenset[str]:
    return frozenset(map(posixpath.normpath, _TOKEN.findall(text)))
