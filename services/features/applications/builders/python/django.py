"""Collects the static files of a Django project, and warns if nothing serves them."""

from __future__ import annotations

import re
import shlex
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path, PurePosixPath
from typing import Final

from msgspec.structs import replace

from swarmbus.features.applications.builders.toolchain import APP_DIR, BuildCommand, BuildRequest
from swarmbus.features.applications.core.build_hints import format_env_hint
from swarmbus.features.applications.detection.command_tokens import list_command_tokens
from swarmbus.features.applications.detection.python import (
    OVERRIDE_VARIABLE,
    SETTINGS_MODULE,
    WHITENOISE_VARIABLE,
    lacks_static_file_server,
    read_code,
)
from swarmbus.features.applications.detection.python_imports import find_missing_package

_VARIABLE: Final = "DJANGO_SETTINGS_MODULE"
_SELECTS_SETTINGS: Final = re.compile(rf"""(?:{_VARIABLE}=|--settings[= ])["']?([\w.]+)""")
_MISSING_VARIABLE: Final = re.compile(
    r"(?m)^[\w.]*(?:KeyError: '|: Set the |UndefinedValueError: |: Environment variable [\"']|: The (?=SECRET_KEY setting))"
    r"([A-Z][A-Z0-9_]{1,99})\b"
)
"""Matches the errors of ``os.environ``, django-environ, python-decouple, environs, and Django itself."""
_MISSING_MODULE: Final = re.compile(r"No module named '(\w+)")
_PRODUCTION_SETTINGS: Final = re.compile(r"((?:\w+/)*(?:settings[/_]prod(?:uction)?|prod(?:uction)?_settings))\.py")
_MEDIA_ROUTE: Final = re.compile(r"\bstatic\(\s*(?:settings\.)?MEDIA_URL")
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
    script = _find_manage_script(request, packages)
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


def warn_about_static_files(request: BuildRequest, packages: Path) -> Iterator[str]:
    """Yield a warning if nothing in a Django project seems to serve its static files or its uploads."""
    if _find_manage_script(request, packages) is None:
        return
    routes = (name for name in request.files if name.endswith("urls.py"))
    if "DEBUG" in request.env.get(OVERRIDE_VARIABLE, "") and any(
        _MEDIA_ROUTE.search(read_code(request.directory / name)) for name in routes
    ):
        yield (
            "static() in urls.py serves uploaded files only in debug mode, so their links return 404\n  hint: add a "
            "route for MEDIA_URL that doesn't depend on DEBUG, or use remote storage"
        )
    if WHITENOISE_VARIABLE not in request.env and lacks_static_file_server(request.directory, request.files):
        yield (
            "Django doesn't serve static files in production, so pages may lack their styles\n  hint: to serve them with "
            "WhiteNoise, " + format_env_hint(f"{WHITENOISE_VARIABLE}=1", has_failed=False)
        )


def _find_manage_script(request: BuildRequest, packages: Path) -> PurePosixPath | None:
    scripts = [path for name in request.files if (path := PurePosixPath(name)).name == "manage.py"]
    if not scripts or not any(packages.glob("[Dd]jango-*.dist-info")):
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
    is_development = re.search(r"dev|local", served.rpartition(".")[2]) or _MISSING_MODULE.search(output)
    if production and served not in production and is_development:
        remedies.append("to use the production settings, " + format_env_hint(f"{_VARIABLE}={production[0]}"))
    if names := _MISSING_VARIABLE.findall(output):
        value = '"$(openssl rand -hex 32)"' if re.fullmatch(r"(DJANGO_)?SECRET_KEY", names[-1]) else "VALUE"
        remedies.append(f"the settings need {names[-1]}: " + format_env_hint(f"{names[-1]}={value}"))
    elif (modules := _MISSING_MODULE.findall(output)) and (remedy := suggest_package(modules[-1])):
        remedies.append(remedy)
    # The server would fail on the same import, and the deployment suggests other packages.
    if not find_missing_package(output) and "ImportError: cannot import name" not in output:
        remedies.append("to skip this step, " + format_env_hint("DISABLE_COLLECTSTATIC=1"))
    return remedies
