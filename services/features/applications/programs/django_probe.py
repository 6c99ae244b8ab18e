"""Runs in a task or before a build, and prints the settings of a Django server as JSON (``core/app_settings.py``).

The program starts the server's WSGI module, ASGI module, or manage.py with the server's interpreter, directory, and
variables, and stops it before Django loads the applications. To find a fix, it repeats that with other variables.

Invariants:

- It needs only the standard library of Python 3.7, because it runs on the application's interpreter.
- In a task, it prints no value of a variable, no key, and no source code, and it writes no file.
"""

from __future__ import annotations

import ast
import importlib
import json
import os
import re
import runpy
import secrets
import signal
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

RESULT_PREFIX = "swarmbus-settings: "
SEARCH_S = 25
"""How long fixes are tried. No process of the probe runs more than twice as long."""
LOAD_S = 15
_SERVER = re.compile(r"gunicorn|uvicorn|daphne|hypercorn|granian|waitress|uwsgi|runserver")
_ENTRY = re.compile(r"DJANGO_SETTINGS_MODULE|get_[wa]sgi_application|execute_from_command_line")
_MODULE_VARIABLE = "DJANGO_SETTINGS_MODULE"
_SOURCE_BYTES_MAX = 1 << 20
_MODE_VALUES = (
    (r"DEBUG$|(^|_)(DEV|DEVELOPMENT|LOCALDEV|LOCAL)(_MODE)?$|^DEBUG_MODE$", ("False", "0", "false", "")),
    (r"(^|_)(PROD|PRODUCTION|NODEBUG)$|^(RENDER|DYNO|HEROKU|IS_HEROKU|ON_HEROKU)$", ("true", "True", "1")),
    (r"(^|_)(ENV|ENVIRONMENT|MODE|STAGE)$", ("production", "prod", "PRODUCTION")),
    (r"^DJANGO_CONFIGURATION$", ("Production", "Prod")),
)
_COMMON_NAMES = [prefix + name for prefix in ("", "DJANGO_") for name in ("DEBUG", "SECRET_KEY", "ALLOWED_HOSTS")]
_KEY_NAME = r"SECRET|DJANGO_KEY|APP_KEY"
_URL_NAME = r"URL|ROOT"
_HOST_NAME = r"ALLOWED|DOMAIN|HOSTS|HOST_?NAME|SITE|^(APP_|DJANGO_|WEB_)?HOST$|^(APP|BASE|PUBLIC|ROOT)_URL$"


class _Server(NamedTuple):
    argv: list[str]
    directory: str
    environment: dict[str, str]
    may_be_flask: bool
    """Whether it has loaded the extension module of MarkupSafe, which Werkzeug imports."""


class _Loaded(BaseException):
    """Stops the server's code once it has selected the settings."""


def _read_source(path: Path) -> str:
    with suppress(OSError, ValueError):
        if path.is_file() and path.stat().st_size <= _SOURCE_BYTES_MAX:
            return path.read_text(errors="replace")
    return ""


def _list_python_processes(task: str | None) -> Iterator[_Server]:
    """Yield the task's Python processes. Without a sandbox, /proc also has the processes of the host.

    ``task`` is the ID in the variables of a native process, which an exec session lacks. It is None in a container.
    """
    for process in sorted(Path("/proc").glob("[0-9]*"), key=lambda each: int(each.name)):
        with suppress(OSError):
            program = os.path.basename(os.readlink(process / "exe"))
            if int(process.name) == os.getpid() or not re.match(r"python|pypy|uwsgi", program):
                continue
            entries = os.fsdecode((process / "environ").read_bytes()).split("\0")
            environment = dict(each.split("=", 1) for each in entries if "=" in each[1:])
            argv = os.fsdecode((process / "cmdline").read_bytes()).rstrip("\0").split("\0")
            directory = os.readlink(process / "cwd")
            if "PATH" not in environment:  # The process has overwritten its variables and arguments with a title.
                environment = {**os.environ, "SWARMBUS_TASK_ID": task} if task else dict(os.environ)
                argv = re.findall(r"[^\s\[\]]+", " ".join(argv))
                if task and not f"{directory}/".startswith(f"{os.getcwd()}/"):
                    continue
            shares_mounts = os.readlink(process / "ns/mnt") == os.readlink("/proc/self/ns/mnt")
            is_probe = any(RESULT_PREFIX in each for each in argv)
            if argv and shares_mounts and not is_probe and environment.get("SWARMBUS_TASK_ID") == task:
                yield _Server(argv, directory, environment, b"markupsafe" in (process / "maps").read_bytes().lower())


def _list_options(argv: list[str], *flags: str) -> list[str]:
    arguments = [part for each in argv for part in (each.split("=", 1) if each.startswith("--") else [each])]
    return [arguments[index + 1] for index, each in enumerate(arguments[:-1]) if each in flags]


def _find_entry(server: _Server) -> tuple[str, str] | None:
    """Return the import path and the file with which a server starts Django."""
    base, configs = Path(server.directory), _list_options(server.argv, "-c", "--config")
    roots = [base / each for each in ("", *_list_options(server.argv, "--pythonpath", "--app-dir"))]
    roots += [base / each for each in server.environment.get("PYTHONPATH", "").split(":")] + [base / "src"]
    is_server, is_named = any(_SERVER.search(each) for each in server.argv), False
    for argument in (each.rpartition("=")[2] for each in server.argv[1:] if each not in configs):
        name = argument if argument.endswith(".py") else argument.partition(":")[0].replace(".", "/") + ".py"
        for root in roots:
            text = _read_source(root / name)
            # Any other script would start a second server.
            if _ENTRY.search(text) and (is_server or "sgi" in text):
                return str(root), str(root / name)
            is_named = is_named or (bool(text) and ":" in argument and "django" not in text.lower())
    if is_server and not is_named:  # A configuration file names the module.
        for pattern in ("[wa]sgi.py", "*/[wa]sgi.py", "*/*/[wa]sgi.py"):
            for path in sorted(base.glob(pattern), reverse=True):
                if _ENTRY.search(_read_source(path)):
                    return str(base if path.parent == base else path.parent.parent), str(path)
    return None


def _list_added_variables(server: _Server) -> dict[str, str]:
    """Return the variables that a server sets after its start, which /proc doesn't show."""
    added = {}
    for name in ("gunicorn.conf.py", *_list_options(server.argv, "-c", "--config", "--ini"), server.argv[-1]):
        text = _read_source(Path(server.directory, name))
        for module in re.findall(rf"(?m)^[^#\n]*{_MODULE_VARIABLE}=([\w.]+)", text):
            added[_MODULE_VARIABLE] = module
    added.update(each.partition("=")[::2] for each in _list_options(server.argv, "-e", "--env") if "=" in each)
    for module in _list_options(server.argv, "--settings"):
        added[_MODULE_VARIABLE] = module
    return added


def _run_in_child(work: Callable[[], dict[str, Any]]) -> dict[str, Any]:
    """Return the result of a function that changes the interpreter's state, or nothing if it fails."""
    reader, writer = os.pipe()
    pid = os.fork()
    if not pid:
        try:
            signal.alarm(LOAD_S)
            for descriptor in range(3):
                os.dup2(os.open(os.devnull, os.O_RDWR), descriptor)
            os.write(writer, json.dumps(work()).encode() + b"\n")
        finally:
            os._exit(0)
    os.close(writer)
    with os.fdopen(reader) as pipe:
        line = pipe.readline()
    os.waitpid(pid, 0)
    return dict(json.loads(line or "{}"))


def _start_until_setup(root: str, entry: str) -> Any:
    """Run the server's entry point until it would set up Django, and return the settings."""

    def stop(*_: object, **__: object) -> None:
        raise _Loaded

    django: Any = importlib.import_module("django")
    management: Any = importlib.import_module("django.core.management")
    setup, django.setup, management.ManagementUtility.execute = django.setup, stop, stop
    with suppress(_Loaded):
        if "execute_from_command_line" in _read_source(Path(entry)):
            sys.path.insert(0, os.path.dirname(entry))
            runpy.run_path(entry, run_name="__main__")
        else:
            sys.path.insert(0, root)
            importlib.import_module(os.path.relpath(entry, root)[:-3].replace("/", "."))
    django.setup = setup
    settings = importlib.import_module("django.conf").settings
    bool(settings.DEBUG)  # The first access loads them.
    return settings._wrapped


def _is_in_source(root: str, key: str) -> bool:
    """Return whether a key is a literal in one of the application's modules that were imported."""
    for module in list(sys.modules.values()):
        path = os.path.abspath(str(getattr(module, "__dict__", {}).get("__file__") or "/"))
        if path.startswith((f"{root}/", f"{os.getcwd()}/")) and not re.search(r"-packages/|/lib/python", path):
            with suppress(SyntaxError, ValueError):
                nodes = ast.walk(ast.parse(_read_source(Path(path))))
                if any(vars(node).get(field) == key for node in nodes for field in ("value", "s")):
                    return True
    return False


def _lacks_static_manifest(settings: Any) -> bool:
    """Return whether the settings need a file that collectstatic or django-compressor writes during a build."""
    if getattr(settings, "COMPRESS_OFFLINE", False) and getattr(settings, "COMPRESS_ENABLED", not settings.DEBUG):
        root = Path(str(getattr(settings, "COMPRESS_ROOT", settings.STATIC_ROOT)))
        if not (root / getattr(settings, "COMPRESS_OUTPUT_DIR", "CACHE") / "manifest.json").exists():
            return True
    storage = f"{getattr(settings, 'STORAGES', '')}{getattr(settings, 'STATICFILES_STORAGE', '')}"
    return "Manifest" in storage and not Path(str(settings.STATIC_ROOT), "staticfiles.json").exists()


class _Probe:
    def __init__(self, request: dict[str, Any]) -> None:
        self._request = request
        self._deadline = time.monotonic() + SEARCH_S
        self._key = secrets.token_hex(32)
        self._changes: dict[str, str] = {}
        self._first = self._state = _run_in_child(lambda: self._load({}))

    def _load(self, changes: dict[str, str]) -> dict[str, Any]:
        request = self._request
        read: list[Any] = []
        os.environ.update(changes)
        os.environ.update(request["added"])
        given, environ = set(os.environ.values()), type(os.environ)
        get_variable = environ.__getitem__

        def record(self: Any, name: str) -> Any:
            # Some libraries copy all variables, which doesn't show the names that they use.
            is_copy = sys._getframe(1).f_code.co_name in {"__iter__", "update", "copy"}
            read.extend(_COMMON_NAMES if is_copy else (name,))
            return get_variable(self, name)

        environ.__getitem__ = record  # type: ignore[method-assign]
        sys.argv = request["argv"]
        try:
            settings = _start_until_setup(request["root"], request["entry"])
        except (Exception, SystemExit):  # noqa: BLE001 - the application's code can raise anything
            return {"missing": [each for each in read if each not in set(os.environ)][-1:]}
        key, database = str(settings.SECRET_KEY or ""), settings.DATABASES.get("default", {})
        is_allowed = importlib.import_module("django.http.request").validate_host
        is_literal = bool(key) and _is_in_source(request["root"], key) and key not in {each.strip() for each in given}
        used = [*sys.modules, *map(vars(settings).get, ("MIDDLEWARE", "STORAGES", "STATICFILES_STORAGE"))]
        has_file_server = re.search(r"whitenoise|servestatic|dj_static|storages\.backends", str(used))
        return {
            "read": [each for each in dict.fromkeys(read) if re.fullmatch(r"[A-Z][A-Z0-9_]{0,63}", str(each))],
            "module": os.environ.get(_MODULE_VARIABLE, ""),
            "debug": bool(settings.DEBUG),
            "weak_key": is_literal or key.startswith("django-insecure-") or (not key and "command" in request),
            "rejects_host": not all(is_allowed(each.lower(), settings.ALLOWED_HOSTS) for each in request["hosts"]),
            "needs_https": bool(settings.SECURE_SSL_REDIRECT) and not request["has_tls"],
            "needs_build": _lacks_static_manifest(settings),
            "database": [str(database.get(each) or "") for each in ("ENGINE", "NAME", "HOST", "PORT", "USER")],
            "ignores_url": os.environ.get("DATABASE_URL", "").startswith("postgres")
            and all("sqlite" in each.get("ENGINE", "") for each in settings.DATABASES.values()),
            "uses_redis": any("redis://" in str(vars(settings).get(each)) for each in ("CACHES", "CELERY_BROKER_URL")),
            "lacks_file_server": "django.contrib.staticfiles" in settings.INSTALLED_APPS and not has_file_server,
        }

    def _list_host_values(self, name: str) -> list[tuple[str, str]]:
        """Return the formats of a variable, each with the value that adds the hosts to its current ones."""
        hosts, old = self._request["hosts"], os.environ.get(name, "")
        if not hosts:
            return []
        if re.search(_URL_NAME, name):
            return [] if old else [("url", self._request["url"])]
        if old.startswith("["):
            return [("json", json.dumps([*re.findall(r"""["']([^"']+)["']""", old), *hosts]))]
        first = old or "first.invalid" * name.endswith("HOSTS")  # Only a second host shows the separator.
        lists = [(kind, mark.join(filter(None, (first, *hosts)))) for kind, mark in (("commas", ","), ("spaces", " "))]
        return lists if old else [*dict.fromkeys((*lists, ("commas", ",".join(hosts)), ("json", json.dumps(hosts))))]

    def _try(self, problem: str, changes: dict[str, str]) -> bool:
        """Keep changes if they fix a problem. Production settings may require a key and a host before they load."""
        for _ in range(4):
            if time.monotonic() > self._deadline:
                return False
            merged = {**self._changes, **changes}
            state = _run_in_child(lambda: self._load(merged))  # noqa: B023 - called immediately
            name = next(iter(state.get("missing", ())), "")
            if re.search(r"SECRET(_KEY)?$", name) and not re.search(r"AWS|STRIPE|CLIENT|API", name):
                changes = {**changes, name: self._key}
            elif re.search(_HOST_NAME, name) and self._list_host_values(name):
                changes = {**changes, name: self._list_host_values(name)[0][1]}
            else:
                # Settings with another database would hide the application's data.
                is_same = self._request.get("is_new") or state.get("database") == self._first["database"]
                is_fixed = state.get(problem) is False and bool(is_same)
                if is_fixed:
                    self._changes, self._state = merged, state
                return is_fixed
        return False

    def _list_read(self, pattern: str) -> list[str]:
        names = (each for each in self._state["read"] if re.search(pattern, each) and each not in self._changes)
        return sorted(names, key=lambda each: not each.endswith(("DEBUG", "SECRET_KEY", "ALLOWED_HOSTS")))

    def _list_production_modules(self) -> Iterator[str]:
        module = self._first["module"]
        for package in dict.fromkeys((module, module.rpartition(".")[0])):
            for path in sorted(Path(self._request["root"], *package.split(".")).glob("*.py")):
                if re.search(r"prod|live|deploy", path.stem):
                    yield f"{package}.{path.stem}".lstrip(".")

    def _list_candidates(self, problem: str) -> Iterator[dict[str, str]]:
        if problem == "debug":
            for pattern, values in _MODE_VALUES:
                yield from ({name: value} for name in self._list_read(pattern) for value in values)
            yield from ({_MODULE_VARIABLE: each} for each in self._list_production_modules())
        elif problem == "weak_key":
            yield from ({name: self._key} for name in self._list_read(_KEY_NAME))
        elif problem == "needs_https":
            yield from ({name: value} for name in self._list_read("SSL|HTTPS") for value in ("False", "0", ""))
        else:
            # If the site's URL determines the hosts, its links need that URL too.
            for name in sorted(self._list_read(_HOST_NAME), key=lambda each: not re.search(_URL_NAME, each)):
                yield from ({name: value} for _, value in self._list_host_values(name))

    def _fix(self, problem: str) -> None:
        if self._state[problem]:
            any(self._try(problem, each) for each in self._list_candidates(problem))

    def _describe_change(self, name: str, value: str) -> str:
        formats = {text: kind for kind, text in reversed(self._list_host_values(name))}
        return "key" if value == self._key else formats.get(value, f"={value}")

    def _count_unapplied_migrations(self) -> dict[str, Any]:
        os.environ.update(self._request["added"])
        sys.argv = self._request["argv"]
        _start_until_setup(self._request["root"], self._request["entry"])
        importlib.import_module("django").setup()
        connection = importlib.import_module("django.db").connection
        executor = importlib.import_module("django.db.migrations.executor").MigrationExecutor(connection)
        return {"unapplied": len(executor.migration_plan(executor.loader.graph.leaf_nodes()))}

    def _inspect_database(self) -> dict[str, Any]:
        engine, name, *_ = self._first["database"]
        if "sqlite" in engine or "spatialite" in engine:
            if "memory" in name or not name:
                return {}
            if not os.path.isfile(name) or not os.path.getsize(name):  # A connection would create the file.
                return {"is_empty": True}
        return _run_in_child(self._count_unapplied_migrations) if engine else {}

    def _describe_needs(self) -> dict[str, Any]:
        found = {each: self._state[each] for each in ("read", "database", "uses_redis", "lacks_file_server")}
        engine, name = found["database"][:2]
        if "sqlite" in engine and name and "memory" not in name:
            found["sqlite_file"] = os.path.relpath(name, os.environ["SWARMBUS_PROBE_BASE"])
        return found

    def run(self) -> dict[str, Any]:
        if "debug" not in self._first:
            return {"kind": "unloadable", "missing": "".join(self._first.get("missing", ()))}
        for problem in ("debug", "weak_key", "rejects_host"):
            self._fix(problem)
        if self._state["rejects_host"] and self._first["debug"]:
            # Without DEBUG, Django would reject every request.
            self._changes, self._state = {}, self._first
            self._fix("weak_key")
        if not self._first["needs_https"]:
            self._fix("needs_https")
        if self._request.get("is_new") and not re.search(
            rf"{self._state['module']}['\"]", _read_source(Path("manage.py"))
        ):
            self._changes[_MODULE_VARIABLE] = self._state["module"]  # Migrations must use the server's settings.
        flags = ("debug", "weak_key", "rejects_host", "needs_https", "needs_build")
        scripts = (Path(each, "manage.py") for each in (self._request["root"], os.getcwd()))
        script = next((each for each in scripts if each.is_file()), None)
        return {
            "kind": "django",
            "ignores_url": self._first["ignores_url"],
            "found": [each for each in flags if self._first[each]],
            "left": [each for each in flags if self._state[each]],
            "changes": {name: self._describe_change(name, value) for name, value in self._changes.items()},
            "script": os.path.relpath(script, os.environ["SWARMBUS_PROBE_BASE"]) if script else "",
            **(self._describe_needs() if "command" in self._request else self._inspect_database()),
        }


def main(source: str, request: dict[str, Any]) -> None:
    """Find the server, and continue in its interpreter, where the request has an ``entry``."""
    signal.alarm(2 * SEARCH_S)
    if "command" in request:  # The server isn't running yet.
        os.environ.update(each.split("=", 1) for each in request["command"] if re.fullmatch(r"[A-Z_]+=[^$]*", each))
        planned = _Server(
            ["", *(x for x in request["command"] if "manage.py" not in x)], os.getcwd(), dict(os.environ), False
        )
        root, file = _find_entry(planned) or (os.getcwd(), os.path.abspath("manage.py"))
        request.update(root=root, entry=file, argv=[file], added=_list_added_variables(planned))
    if "entry" in request:
        with suppress(ImportError):  # Each attempt would otherwise import these again.
            for name in ("django.core.management", "django.core.wsgi", "django.http.request"):
                importlib.import_module(name)
        print(RESULT_PREFIX + json.dumps(_Probe(request).run()))
        return
    servers = list(_list_python_processes(request["task"]))
    for server in reversed(servers):  # A launcher such as poetry precedes the server that it starts.
        entry = _find_entry(server)
        if entry is not None:
            request.update(root=entry[0], entry=entry[1], argv=server.argv[1:] or server.argv)
            request["added"] = _list_added_variables(server)
            python = server.argv[0] if re.match(r"python|pypy", os.path.basename(server.argv[0])) else sys.executable
            environment = {**server.environment, "SWARMBUS_PROBE_BASE": os.getcwd()}
            os.chdir(server.directory)
            print(RESULT_PREFIX + json.dumps({"kind": "unloadable"}), flush=True)  # A later result replaces it.
            os.execvpe(python, [python, "-B", "-c", source, json.dumps(request), ""], environment)  # noqa: S606
    print(RESULT_PREFIX + json.dumps({"kind": "flask" if any(each.may_be_flask for each in servers) else "other"}))


if __name__ == "__main__":
    main(sys.argv[2], json.loads(sys.argv[1]))
