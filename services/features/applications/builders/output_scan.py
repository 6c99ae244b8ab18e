"""Finds the variables that a build has compiled into its output."""

from __future__ import annotations

import filecmp
import html
import json
import os
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from swarmbus.features.applications.builders.build_step import read_searched_files
from swarmbus.features.applications.builders.toolchain import PLACEHOLDER, BuildRequest
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.text import format_names

_COMMON_VALUE: Final = re.compile(r"(?s).{0,7}|[a-z]{0,15}|[A-Z]{0,15}|127\.0\.0\.1")
"""Matches the values that also occur in unrelated files, such as ``true`` and ``production``."""
_LOCALE_NAME: Final = re.compile(r"TZ|TIME_?ZONE|LANG|LC_\w+")
"""Libraries list all time zones and locales."""
_REFERENCE: Final = re.compile(r"\$\{?([A-Za-z_]\w*)", re.ASCII)
_PRISMA_DEFAULT: Final = re.compile(rb"""fromEnvVar\W+\w+\W+value[\\"':\s]+[^\s"']*""")
"""Prisma's generated client can have its variable's value, but reads the variable when it runs."""


def scan_output(request: BuildRequest, directory: Path, files: Sequence[str]) -> list[str]:
    """Return the variables whose values a build wrote, and those that its command names but didn't receive.

    Raises FailedPrecondition if it wrote a placeholder.
    """
    named = set(_REFERENCE.findall(request.command))
    hidden = sorted(name for name, value in request.env.items() if PLACEHOLDER in value)
    wanted = {
        name: {os.fsencode(each) for each in (value, json.dumps(value)[1:-1], html.escape(value))}
        for name, value in request.env.items()
        if name in named or not (_COMMON_VALUE.fullmatch(value) or _LOCALE_NAME.fullmatch(name))
    }
    found, sources, placeholder = named - request.env.keys(), set(request.files), PLACEHOLDER.encode()

    def is_written(name: str) -> bool:
        if name.endswith(".map") or (directory / name).is_symlink():
            return False
        return name not in sources or not filecmp.cmp(request.directory / name, directory / name, shallow=False)

    for path, content in read_searched_files(directory, filter(is_written, files) if wanted else ()):
        if hidden and placeholder in content and placeholder in _PRISMA_DEFAULT.sub(b"", content):
            error = FailedPrecondition(f"the build wrote the placeholder for a secret to {path}")
            error.add_note(f"a build can't read {format_names(hidden)}; read such a variable when the application runs")
            error.add_note("if an operator set it, deploy with --build cluster")
            error.add_note("or give the build a value that can be uploaded, in build.args or in the build command")
            raise error
        found.update(x for x in wanted.keys() - found - {*hidden} if any(each in content for each in wanted[x]))
    return sorted(found)
