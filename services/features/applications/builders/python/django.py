"""Collects the static files of a Django project."""

from __future__ import annotations

import re
import shlex
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path, PurePosixPath
from typing import Final

from msgspec.structs import replace

from swarmbus.features.applications.builders.toolchain import APP_DIR, PLACEHOLDER, BuildCommand, BuildRequest
from swarmbus.features.applications.core.build_hints import format_env_hint
from swarmbus.features.applications.core.log_errors import find_missing_variables
from swarmbus.features.applications.detection.command_tokens import list_command_tokens
from swarmbus.features.applications.detection.python import (
    SETTINGS_MODULE,
    read_code,
)

_VARIABLE: Final = "DJANGO_SETTINGS_MODULE"
_SELECTS_SETTINGS: Final = re.compile(rf"""(?:{_VARIABLE}=|--settings[= ])["']?([\w.]+)""")
_MISSING_MODULE: Final = re.compile(r"No module named '(\w+)")
_PRODUCTION_SETTINGS: Final = re.compile(r"((?:\w+/)*(?:settings[/_]prod(?:uction)?|prod(?:uction)?_settings))\.py")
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


def list_django_commands(
    request: BuildRequest, packages: Path, suggest_package: Callable[[str], str]
) -> Iterator[BuildCommand]:
    """Yield collectstatic for the Django project that is nearest to the application's root, as Heroku does.

    ``suggest_package`` returns the remedy for a missing module, or an empty string.
    """
    script = find_manage_script(request) if any(packages.glob("[Dd]jango-*.dist-info")) else None
    if script is None or request.is_set("DISABLE_COLLECTSTATIC") or "collectstatic" in request.command:
        return
    prefix = f"cd {shlex.quote(str(script.parent))} && " if script.parent.name else ""
    default = _read_settings_module(request.directory / script)
    served = _find_served_settings(request, script.parent) or default

    def create_command(assignment: str) -> BuildCommand:
        return BuildCommand(
            f"{prefix}{assignment}python -c {shlex.quote(_COLLECT_STATIC)}",
            label=f"{prefix}{assignment}python manage.py collectstatic --noinput",
            ignored_errors=_SKIPPED,
            diagnose=partial(
                _diagnose_failure, _list_production_settings(request, script.parent), served, suggest_package
            ),
        )

    if served in {default, request.env.get(_VARIABLE)}:
        yield create_command("")
    else:
        yield replace(create_command(f"{_VARIABLE}={served} "), fallback=create_command(""))


def find_manage_script(request: BuildRequest) -> PurePosixPath | None:
    scripts = [path for name in request.files if (path := PurePosixPath(name)).name == "manage.py"]
    if not scripts:
        return None
    script = min(scripts, key=lambda each: len(each.parts))
    return script if "django" in (request.directory / script).read_text(errors="replace").lower() else None


def _read_settings_module(file: Path) -> str:
    """Return the settings module that a script selects, or an empty string if it names none or several."""
    modules = set(SETTINGS_MODULE.findall(read_code(file)))
    return modules.pop() if len(modules) == 1 else ""


def _find_served_settings(request: BuildRequest, root: PurePosixPath) -> str:
    """Return the settings module that the server loads, or an empty string if it isn't known."""
    for line in request.start_commands:
        modules = (each.partition(":")[0] for each in sorted(list_command_tokens(request.directory, [line])))
        names = (str(root / f"{each.replace('.', '/')}.py") for each in modules if "sgi" in each)
        if entry := next((name for name in names if name in request.files), ""):
            if selected := _SELECTS_SETTINGS.search(line):
                return selected[1]
            return request.env.get(_VARIABLE) or _read_settings_module(request.directory / entry)
    return request.env.get(_VARIABLE, "")


def _list_production_settings(request: BuildRequest, root: PurePosixPath) -> list[str]:
    names = (name.removeprefix(f"{root}/") for name in request.files)
    return [found[1].replace("/", ".") for found in map(_PRODUCTION_SETTINGS.fullmatch, names) if found]


def _diagnose_failure(
    production: Sequence[str], served: str, suggest_package: Callable[[str], str], output: str
) -> list[str]:
    remedies = []
    if production and served not in production and _MISSING_MODULE.search(output):
        remedies.append("to use the production settings, " + format_env_hint(f"{_VARIABLE}={production[0]}"))
    if names := find_missing_variables(output):
        value = '"$(openssl rand -hex 32)"' if re.fullmatch(r"(DJANGO_)?SECRET_KEY", names[-1]) else "VALUE"
        remedies.append(f"the settings need {names[-1]}: " + format_env_hint(f"{names[-1]}={value}"))
    elif (modules := _MISSING_MODULE.findall(output)) and (remedy := suggest_package(modules[-1])):
        remedies.append(remedy)
    # Any other error is in the project's startup, so the server would have it too.
    if re.search(
        rf"in execute_if_local|CommandError|SystemCheckError|OperationalError|PermissionError|{PLACEHOLDER}", output
    ):
        remedies.append("to skip this step, " + format_env_hint("DISABLE_COLLECTSTATIC=1"))
    return remedies
