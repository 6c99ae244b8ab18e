"""Installs and activates the conda packages that an application lists, and gives its build a writable copy of them."""

from __future__ import annotations

import json
import os
import shutil
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.text import parse_assignments
from swarmbus.kit.runtime.package_prefix import PLACEHOLDER, PREFIX_DIRECTORY, PREFIX_VARIABLE, relocate_directory
from swarmbus.operations.cancelable_process import run_cancelable
from swarmbus.operations.packages.build_cache import compute_cache_key, get_or_build_directory, walk_files
from swarmbus.operations.packages.conda_archives import unpack_relocatable_package
from swarmbus.operations.packages.conda_runtimes import run_until_canceled
from swarmbus.operations.packages.downloads import download_packages, get_package_path
from swarmbus.operations.packages.locks import LockedPackage
from swarmbus.operations.packages.runtime_request import RuntimeRequest, UnsuitableHost

_LAYOUT: Final = 1
_ACTIVATION_TIMEOUT_S: Final = 300.0
_ACTIVATE: Final = """
for script in "$CONDA_PREFIX"/etc/conda/activate.d/*.sh; do
    [ ! -f "$script" ] || { text=$(<"$script"); . /dev/stdin <<<"${text//$PLACEHOLDER/$CONDA_PREFIX}"; }
done >&2
/usr/bin/env -0
"""
_SHELL_VARIABLES: Final = frozenset({"", "_", "PWD", "OLDPWD", "SHLVL", "PLACEHOLDER"})


def install_environment(request: RuntimeRequest, packages: Sequence[LockedPackage]) -> Path:
    """Return a cached runtime directory, which has the packages in ``PREFIX_DIRECTORY``. Raises FailedPrecondition."""
    python = next((".".join(each.version.split(".")[:2]) for each in packages if each.name == "python"), "")

    def fill(tree: Path) -> None:
        run_until_canceled(request, download_packages(packages, "conda packages", request.report))
        (tree / PREFIX_DIRECTORY).mkdir()
        for package in packages:
            if request.canceled.is_set():
                raise FailedPrecondition("the deployment was interrupted")
            try:
                unpack_relocatable_package(get_package_path(package), tree / PREFIX_DIRECTORY, python)
            except (OSError, FailedPrecondition) as error:
                raise FailedPrecondition(f"cannot install {package.file_name}: {error}") from error

    key = compute_cache_key(_LAYOUT, PLACEHOLDER, [each.sha256 for each in packages])
    return get_or_build_directory(request.cache / "conda", key, request.clock, fill)


def read_activation(request: RuntimeRequest, prefix: Path) -> dict[str, str]:
    """Return the variables that ``conda activate`` would set, with ``PLACEHOLDER``. PATH has only the new entries."""
    if (bash := shutil.which("bash")) is None:
        raise UnsuitableHost("conda packages need bash, which is not installed")
    env: dict[str, str] = {}
    for file in sorted(prefix.glob("etc/conda/env_vars.d/*.json")):
        env |= json.loads(file.read_bytes())
    env |= {PREFIX_VARIABLE: str(prefix), "PATH": f"{prefix}/bin:{os.defpath}", "PLACEHOLDER": PLACEHOLDER}
    command = (bash, "--norc", "-c", _ACTIVATE)
    done = run_cancelable(command, "conda activation", request.canceled, _ACTIVATION_TIMEOUT_S, cwd=prefix, env=env)
    found = parse_assignments(done.stdout.replace(str(prefix), PLACEHOLDER).split("\0"))
    if done.returncode or "PATH" not in found:
        raise FailedPrecondition(f"the activation script of a conda package failed: {done.stderr.strip()[-1000:]}")
    found["PATH"] = ":".join(each for each in found["PATH"].split(":") if each.startswith(PLACEHOLDER))
    return {name: value for name, value in found.items() if name not in _SHELL_VARIABLES}


@contextmanager
def open_working_copy(tree: Path, changes: Path) -> Iterator[Path]:
    """Yield a temporary prefix in which an environment works. Then move its new and changed files below ``changes``."""
    with TemporaryDirectory(prefix=".half-", dir=tree.parent.resolve(), ignore_cleanup_errors=True) as scratch:
        # Programs normalize the paths that they store, so this one can't be padded with slashes.
        prefix = Path(os.fsdecode(os.fsencode(f"{scratch}/_").ljust(len(PLACEHOLDER), b"_")))
        if len(bytes(prefix)) > len(PLACEHOLDER) or " " in scratch:
            raise UnsuitableHost(f"conda packages cannot run in {tree.parent}, whose path is too long or has a space")
        shutil.copytree(tree / PREFIX_DIRECTORY, prefix, symlinks=True)
        relocate_directory(prefix, PLACEHOLDER, str(prefix))
        before = _list_file_versions(prefix)
        yield prefix
        for name, _, _ in _list_file_versions(prefix) - before:
            source, target = prefix / name, changes / PREFIX_DIRECTORY / name
            target.parent.mkdir(parents=True, exist_ok=True)
            if source.is_symlink() and source.readlink().is_relative_to(prefix):
                target.symlink_to(os.path.relpath(source.readlink(), source.parent))
            else:
                shutil.move(source, target)


def _list_file_versions(prefix: Path) -> set[tuple[str, int, int]]:
    found = ((name, (prefix / name).lstat()) for name in walk_files(prefix, without={"__pycache__"}))
    return {(name, each.st_ctime_ns, each.st_mtime_ns) for name, each in found}
