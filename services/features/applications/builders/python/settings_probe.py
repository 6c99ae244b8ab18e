"""Runs Python in a copy of a Django project, with the runtime and the variables of its build."""

from __future__ import annotations

import subprocess
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from swarmbus.features.applications.builders.build_step import activate_toolchains, build_environment
from swarmbus.features.applications.builders.conda import prepare_conda
from swarmbus.features.applications.builders.python.django import find_manage_script
from swarmbus.features.applications.builders.python.toolchain import prepare_python
from swarmbus.features.applications.builders.source_files import copy_files
from swarmbus.features.applications.builders.toolchain import BuildRequest

Probe = Callable[[Mapping[str, str]], bytes | None]
"""Takes additional variables, and returns Python's output, or None if the application has no settings to load."""


@contextmanager
def open_settings_probe(request: BuildRequest, arguments: Sequence[str]) -> Iterator[Probe]:
    script = find_manage_script(request)
    if script is None or (toolchain := prepare_python(request)) is None or not toolchain.build_path:
        yield lambda _: None
        return
    argv = (str(toolchain.build_path[0] / "python"), *arguments)
    with TemporaryDirectory(prefix="swarmbus-settings-", ignore_cleanup_errors=True) as home, ExitStack() as stack:
        copy = Path(home, "app").resolve()
        copy_files(request.directory, request.files, copy)
        active = stack.enter_context(activate_toolchains([toolchain, *filter(None, [prepare_conda(request)])], copy))
        own = build_environment(active, {**toolchain.build_env, **request.env}, copy, home)

        def probe(trial: Mapping[str, str]) -> bytes:
            if request.canceled.is_set():
                return b""
            env, cwd = {**trial, **own, "SWARMBUS_PROBE_BASE": str(copy)}, copy / script.parent
            return subprocess.run(argv, cwd=cwd, env=env, input=b"", capture_output=True, check=False).stdout

        yield probe
