"""Assembles a Python application's toolchain: its runtimes, its default build commands, and its description.

Python is added to the image of an application that has Python dependencies or names a Python version.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator
from pathlib import Path, PurePosixPath
from tempfile import TemporaryDirectory
from typing import Final

from swarmbus.kit.model.status.health_summary import format_count
from swarmbus.operations.builders.python.distributions import Target, get_host_architecture
from swarmbus.operations.builders.python.project_files import PYPROJECT, find_dependency_file, read_project_text
from swarmbus.operations.builders.python.resolver import Resolver
from swarmbus.operations.builders.python.runtime import RuntimeBuilder, find_site_packages
from swarmbus.operations.builders.python.unusable_packages import build_unusable_error
from swarmbus.operations.builders.python.version_choice import choose_interpreter
from swarmbus.operations.builders.python.workspace import Workspace
from swarmbus.operations.builders.toolchain import APP_DIR, BuildCommand, BuildRequest, Toolchain
from swarmbus.spec.apps.command_tokens import list_command_tokens
from swarmbus.spec.apps.production_checks import warn_about_debug_mode
from swarmbus.spec.apps.static_site import detect_mkdocs_site

_LISTED_MAX: Final = 5
_LOCK_COMMANDS: Final = {
    "Pipfile": "pipenv lock",
    "requirements.txt": "mv requirements.txt requirements.in && uv pip compile requirements.in -o requirements.txt",
}
_TIME_ZONE_ENV: Final = {"PYTHONTZPATH": "/usr/share/zoneinfo:/usr/lib/zoneinfo:/usr/share/lib/zoneinfo:/etc/zoneinfo"}
"""Python's standard search path for time zones. Some interpreters instead search their original directory."""
_SKIPPED: Final = (
    "Unknown command: 'collectstatic'",
    "STATIC_ROOT is not set",
    "STATIC_ROOT is outside the application's directory",
    "static files are in remote storage; run collectstatic in the release process",
)
_COLLECT_STATIC: Final = f"""
import os, runpy, sys
from django.core.management.base import BaseCommand
execute = BaseCommand.execute
def execute_if_local(*args, **options):
    BaseCommand.execute = execute
    from django.apps import apps
    from django.conf import settings
    from django.contrib.staticfiles.storage import staticfiles_storage
    from django.core.files.storage import FileSystemStorage
    from django.core.management import call_command
    if not settings.STATIC_ROOT:
        sys.exit({_SKIPPED[1]!r})
    if not isinstance(staticfiles_storage, FileSystemStorage):
        sys.exit({_SKIPPED[3]!r})
    top = os.path.join(os.path.realpath(os.environ[{APP_DIR!r}]), "")
    if not os.path.join(os.path.realpath(settings.STATIC_ROOT), "").startswith(top):
        sys.exit({_SKIPPED[2]!r})
    execute(*args, **options)
    if apps.is_installed("compressor") and settings.COMPRESS_ENABLED and settings.COMPRESS_OFFLINE:
        call_command("compress")
BaseCommand.execute = execute_if_local
sys.argv = ["manage.py", "collectstatic", "--noinput"]
sys.path[0] = os.getcwd()
runpy.run_path(os.path.abspath("manage.py"), run_name="__main__")
"""
"""Runs collectstatic, unless it would write somewhere other than the copy of the application.

The script runs manage.py with the usual arguments, because some settings check for them.
"""


def build_python_toolchain(request: BuildRequest, file: Path | None) -> Toolchain:
    """Return the toolchain for the dependencies in ``file``. Raises InvalidArgument or FailedPrecondition."""
    architectures, is_site = request.choose_architectures(), _is_mkdocs_site(request)
    with TemporaryDirectory(prefix="swarmbus-python-") as scratch:
        workspace = Workspace(request, Path(scratch))
        resolver = Resolver(workspace, file)
        requested = request.get_requested_version("PYTHON_VERSION")
        choice = choose_interpreter(workspace.directory, resolver, list(architectures.nodes), requested)
        builder = RuntimeBuilder(workspace, resolver, choice.interpreter)
        plans = {each: builder.plan(each, architectures.glibc.get(each, 0)) for each in architectures.nodes}
        if unusable := {each: plan.unusable for each, plan in plans.items() if plan.unusable}:
            error = build_unusable_error(unusable, architectures)
            error.add_note(f"the application uses Python {choice.interpreter.target.full_version} ({choice.reason})")
            raise error
        trees = {each: builder.build(plan) for each, plan in plans.items()}
        packages = find_site_packages(next(iter(trees.values())))
        first, last = tuple(_find_hook(request, "pre_compile")), tuple(_find_hook(request, "post_compile"))
        last = (*_list_django_commands(request, packages), *last)
        local = trees.get(get_host_architecture())
        if local is None and (first or last or request.command or is_site):
            if (plan := builder.plan("", 0)).unusable:
                raise build_unusable_error({"": plan.unusable}, architectures)
            local = builder.build(plan)
        target = next(iter(plans.values())).target
        warnings = (*choice.warnings, *(each for plan in plans.values() for each in plan.warnings))
        warnings += tuple(_warn_about_unpinned_packages(resolver, target))
    tokens = list_command_tokens(request.directory, request.start_commands)
    warnings += tuple(warn_about_debug_mode(request.directory, tokens, request.env))
    env = _TIME_ZONE_ENV | _read_flask_app(request.directory)
    count = format_count(len(list(packages.glob("*.dist-info"))), "package")
    platforms = f" for {' and '.join(trees)}" if len(trees) > 1 else ""
    return Toolchain(
        summary=f"{f'{count} from {file.name}, ' if file else ''}Python {target.minor_version}{platforms} ({choice.reason})",
        warnings=tuple(dict.fromkeys(warnings)),
        runtimes={} if is_site else {architecture: (tree,) for architecture, tree in trees.items()},
        task_env=env,
        build_env=env,
        build_path=(local / "bin",) if local else (),
        install_commands=first,
        build_commands=(BuildCommand("mkdocs build", "list MkDocs, its theme, and its plugins in requirements.txt"),)
        * is_site,
        finish_commands=last,
    )


def _is_mkdocs_site(request: BuildRequest) -> bool:
    """Return whether the application only serves the output directory of MkDocs."""
    lines = [each.line for each in detect_mkdocs_site(request.directory)]
    return bool(lines) and lines == list(request.start_commands)


def _list_django_commands(request: BuildRequest, packages: Path) -> Iterator[BuildCommand]:
    """Yield collectstatic for the Django project that is nearest to the application's root, as Heroku does."""
    scripts = [path for name in request.files if (path := PurePosixPath(name)).name == "manage.py"]
    if (
        not scripts
        or not any(packages.glob("[Dd]jango-*.dist-info"))
        or request.is_set("DISABLE_COLLECTSTATIC")
        or "collectstatic" in request.command
    ):
        return
    script = min(scripts, key=lambda each: len(each.parts))
    if "django" not in (request.directory / script).read_text(errors="replace").lower():
        return
    prefix = f"cd {shlex.quote(str(script.parent))} && " if script.parent.name else ""
    yield BuildCommand(
        f"{prefix}python -c {shlex.quote(_COLLECT_STATIC)}",
        label=f"{prefix}python manage.py collectstatic --noinput",
        hint="if the settings need a variable, set it with `swarmctl env set`; to skip this step, run "
        "`swarmctl env set APP DISABLE_COLLECTSTATIC=1`",
        ignored_errors=_SKIPPED,
    )


def _read_flask_app(directory: Path) -> dict[str, str]:
    """Return FLASK_APP from .flaskenv, which isn't uploaded because its other settings can be secret or unsafe."""
    text = read_project_text(file) if (file := directory / ".flaskenv").is_file() else ""
    found = re.search(r"""(?m)^(?:export\s+)?FLASK_APP\s*=\s*["']?([\w./:()-]+)""", text)
    return {"FLASK_APP": found[1]} if found else {}


def _find_hook(request: BuildRequest, name: str) -> Iterator[BuildCommand]:
    """Yield the command for a script that Heroku's Python buildpack runs, if the application has it."""
    if (path := f"bin/{name}") in request.files:
        yield BuildCommand(f"chmod +x {path} && {path}", label=path)


def _warn_about_unpinned_packages(resolver: Resolver, target: Target) -> Iterator[str]:
    if resolver.file is None:
        return
    name, risk = resolver.file.name, "a later deployment may get different versions"
    if name == PYPROJECT:
        yield f"{name} has no lock file that swarmctl reads: {risk}\n  hint: run `uv lock` or `poetry lock`"
    elif loose := [package for each in resolver.read_lists(target) for package in each.list_unpinned_packages()]:
        listed = ", ".join(loose[:_LISTED_MAX]) + (", …" if len(loose) > _LISTED_MAX else "")
        hint = f"\n  hint: `{_LOCK_COMMANDS[name]}` pins them" if name in _LOCK_COMMANDS else ""
        yield f"{name} does not pin {listed}: {risk}{hint}"


_RUNS_PYTHON = re.compile(r"\bpython[\d.]*\b|\.py\b")


def prepare_python(request: BuildRequest) -> Toolchain | None:
    """Return the Python toolchain of an application, or None if it uses the nodes' Python or none at all."""
    file = find_dependency_file(request.directory.resolve(), is_site=_is_mkdocs_site(request))
    names_version = any((request.directory / name).is_file() for name in (".python-version", "runtime.txt"))
    if file is None and not (names_version and any(map(_RUNS_PYTHON.search, request.start_commands))):
        return None
    return build_python_toolchain(request, file)
