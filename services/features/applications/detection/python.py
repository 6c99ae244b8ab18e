"""Finds the WSGI or ASGI application in a Python project, and the command that serves it.

The project's code is parsed, never imported.
"""

from __future__ import annotations

import ast
import re
import shlex
import tomllib
import warnings
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple

from swarmbus.features.applications.detection.source_tree import (
    HOST,
    StartCommand,
    find_source_files,
    read_optional_text,
)

DEPENDENCY_FILES: Final = (
    "requirements.txt",
    "pyproject.toml",
    "uv.lock",
    "pylock.toml",
    "Pipfile",
    "Pipfile.lock",
    "poetry.lock",
    "requirements.in",
)
SUPPLIED_SERVERS: Final = ("gunicorn", "uvicorn")
"""The servers that are installed with an application that runs them but doesn't list them as dependencies."""
WHITENOISE_VARIABLE: Final = "ENABLE_WHITENOISE"
"""The variable that makes a build add WhiteNoise to a Django project."""
OVERRIDE_VARIABLE: Final = "OVERRIDE_SETTINGS"
"""The variable that lists the Django settings to override. The next two have the values."""
KEY_VARIABLE: Final = "DJANGO_SECRET_KEY"
HOSTS_VARIABLE: Final = "DJANGO_ALLOWED_HOSTS"
_WSGI_FRAMEWORKS: Final = ("Flask", "Bottle")
_ASGI_FRAMEWORKS: Final = ("FastAPI", "Starlette", "Quart", "Litestar")
_FRAMEWORKS: Final = (*_WSGI_FRAMEWORKS, *_ASGI_FRAMEWORKS)
_ENTRY_MODULES: Final = ("wsgi", "asgi", "main", "run", "startup", "server", "app", "application", "index", "api")
"""Conventional names of the module that exposes the complete application, in order of preference."""
_PROGRAM_NAMES: Final = frozenset({"streamlit_app", "app", "main", "bot", "Home", "Hello"})
_BOT_MODULES: Final = frozenset(
    {"discord", "nextcord", "disnake", "hikari", "telegram", "aiogram", "telebot", "pyrogram", "telethon"}
)
_STARTS_BOT: Final = re.compile(r"\.(?:run|\w*polling|run_until_disconnected)\(")
_IMPORT: Final = re.compile(r"(?m)^(?:import|from) (\w+)")
_READS_PORT: Final = re.compile(r"""["']PORT["']""")
_APP_NAMES: Final = ("app", "application")
_MENTIONS_APP: Final = re.compile("|".join(("app", *_FRAMEWORKS)))
SETTINGS_MODULE: Final = re.compile(r"""DJANGO_SETTINGS_MODULE["']\s*[,\]]\s*=?\s*["']([\w.]+)["']""")
_FLASK_APP: Final = re.compile(
    r"""(?m)^(?:export\s+)?FLASK_APP\s*=\s*["']?([\w./]+?)(?:\.py)?(?::(\w+)\S*?)?["']?\s*$"""
)
_EXTERNAL_DATABASE: Final = re.compile(r"(?i)postgres|mysql|oracle|mssql|database_url|env\.db|environ|getenv|config\(")
_DATABASES: Final = re.compile(r"(?ms)^[ \t]*DATABASES\b.*?(?=^[A-Z]|\Z)")


class _AppObject(NamedTuple):
    """An application object, or a function that creates one, at the top level of a module."""

    file: Path
    name: str
    framework: str
    is_factory: bool = False
    is_imported: bool = False

    @property
    def module_path(self) -> Path:
        return self.file.parent if self.file.stem == "__init__" and self.file.parent.name else self.file.with_suffix("")


def detect_python_commands(directory: Path) -> list[StartCommand]:
    """Return the commands that could start a Python web application. More than one means that the choice is ambiguous."""
    files = find_source_files(directory, ".py")
    found = _detect_django(directory, files) or [
        *_detect_app_objects(directory, files),
        *_detect_programs(directory, files),
    ]
    if any(each.process == "web" for each in found):
        return found
    return [
        *found,
        *(each for each in _detect_script(directory) if not found or (each.is_certain and each.process == "web")),
    ]


def find_supplied_servers(lines: Iterable[str]) -> tuple[str, ...]:
    """Return the members of ``SUPPLIED_SERVERS`` that these shell commands run."""
    tokens = {*re.split(r"[\s;&|()]+", line) for line in lines}
    return tuple(server for server in SUPPLIED_SERVERS if server in tokens)


def _detect_django(directory: Path, files: list[Path]) -> list[StartCommand]:
    scripts = [each for each in files if each.name == "manage.py" and "django" in _read_lowercase(directory / each)]
    found = []
    for script in (each for each in scripts if len(each.parts) == len(scripts[0].parts)):
        root = script.parent
        inside = [each.relative_to(root) for each in files if root in each.parents]
        named = SETTINGS_MODULE.search(read_optional_text(directory / script))
        package = named[1].partition(".")[0] if named else ""
        modules = [each for each in inside if each.name == "wsgi.py"] or [e for e in inside if e.name == "asgi.py"]
        settings = "\n".join(read_code(directory / root / each) for each in inside if "settings" in each.as_posix())
        modules = [each for each in modules if each.parts[0] == package] or modules
        found += [_build_django_command(directory, root, module, settings) for module in modules]
    if scripts and not found:
        return [StartCommand("Django", f"gunicorn PROJECT.wsgi --bind {HOST}:$PORT", is_certain=False)]
    return found


def _build_django_command(directory: Path, root: Path, module: Path, settings: str) -> StartCommand:
    dependencies = read_dependency_names(directory)
    asgi = module.with_name("asgi.py")
    has_asgi_server = not dependencies.isdisjoint({"uvicorn", "daphne", "hypercorn"})
    is_asgi = module == asgi or (
        (directory / root / asgi).exists()
        and has_asgi_server
        and ("gunicorn" not in dependencies or "ASGI_APPLICATION" in settings)
    )
    target = ".".join((asgi if is_asgi else module).with_suffix("").parts)
    steps = [f"cd {shlex.quote(str(root))}"] if root.name else []
    databases = "".join(_DATABASES.findall(settings))
    # Only a SQLite database is migrated automatically. It belongs to one task, so no shared data is at risk.
    if "sqlite3" in databases and not _EXTERNAL_DATABASE.search(databases):
        steps.append("python manage.py migrate --noinput")
    steps.append(_format_server_command(f"{target}:application", dependencies, is_asgi=is_asgi))
    return StartCommand("Django", " && ".join(steps))


def _detect_app_objects(directory: Path, files: list[Path]) -> list[StartCommand]:
    texts = {
        each: read_optional_text(directory / each) for each in files if not each.name.startswith(("test", "conft"))
    }
    trees = {file: _parse_module(text) for file, text in texts.items() if _MENTIONS_APP.search(text)}
    nodes = [*tree.body for tree in trees.values()]
    subclasses = {
        node.name: name
        for node in nodes
        if isinstance(node, ast.ClassDef)
        for base in node.bases
        if (name := ast.unparse(base).rpartition(".")[2]) in _FRAMEWORKS
    }
    factories = subclasses | {
        node.name: framework
        for node in nodes
        if isinstance(node, ast.FunctionDef) and (framework := _find_created_framework(node, subclasses))
    }
    objects = [*_list_app_objects(file, tree, factories) for file, tree in trees.items()]
    objects += [*_list_imported_objects(file, tree, objects) for file, tree in trees.items()]
    dependencies = read_dependency_names(directory)
    return [
        StartCommand(each.framework, _format_app_command(directory, each, trees[each.file], dependencies))
        for each in _choose_app_objects(directory, objects)
    ]


def _parse_module(text: str) -> ast.Module:
    """Parse a module. If it uses syntax of a newer Python, parse the top-level statements that this Python accepts."""
    if (tree := _parse_statements(text)) is not None:
        return tree
    parts = map(_parse_statements, re.split(r"\n(?=[A-Za-z_])", text))
    return ast.Module([*part.body for part in parts if part is not None], [])


def _parse_statements(text: str) -> ast.Module | None:
    try:
        with warnings.catch_warnings(action="ignore"):
            return ast.parse(text)
    except SyntaxError, ValueError, RecursionError, MemoryError:
        return None


def _find_created_framework(node: ast.AST, factories: Mapping[str, str]) -> str:
    """Return the framework whose application class or factory is called in a statement, or an empty string."""
    for call in (each for each in ast.walk(node) if isinstance(each, ast.Call)):
        name = getattr(call.func, "id", "") or getattr(call.func, "attr", "")
        if name in _FRAMEWORKS or name in factories:
            return factories.get(name, name)
    return ""


def _list_app_objects(file: Path, tree: ast.Module, factories: Mapping[str, str]) -> list[_AppObject]:
    found = []
    for node in tree.body:
        if isinstance(node, ast.Assign | ast.AnnAssign) and (framework := _find_created_framework(node, factories)):
            targets = node.targets if isinstance(node, ast.Assign) else [node.target]
            found += [_AppObject(file, each.id, framework) for each in targets[:1] if isinstance(each, ast.Name)]
    if found:
        return [each for each in found if each.name in _APP_NAMES][-1:] or found
    return [
        _AppObject(file, node.name, factories[node.name], is_factory=True)
        for node in tree.body
        if isinstance(node, ast.FunctionDef)
        and node.name in factories
        and len(node.args.args) == len(node.args.defaults)
    ]


def _list_imported_objects(file: Path, tree: ast.Module, defined: list[_AppObject]) -> Iterator[_AppObject]:
    """Yield the application that an entry module imports. Such a module usually also imports the views."""
    frameworks = {each.name: each.framework for each in defined if not each.is_factory}
    if file.stem not in _ENTRY_MODULES[:-1] or any(each.file == file for each in defined):
        return
    for node in tree.body:
        if not isinstance(node, ast.ImportFrom):
            continue
        for alias in node.names:
            if alias.name in frameworks:
                yield _AppObject(file, alias.asname or alias.name, frameworks[alias.name], is_imported=True)


def _choose_app_objects(directory: Path, objects: list[_AppObject]) -> list[_AppObject]:
    """Return the configured application, or else the most conventional ones among those nearest to the root."""
    module, name = _read_configured_entry(directory)
    configured = [each for each in objects if module and f".{'.'.join(each.module_path.parts)}".endswith(f".{module}")]
    if configured:
        return [configured[0]._replace(name=name or configured[0].name)]
    objects = [each for each in objects if not each.is_factory] or objects
    depth = min((len(each.module_path.parts) for each in objects), default=0)
    nearest = [each for each in objects if len(each.module_path.parts) == depth]
    entries = sorted(
        (each for each in nearest if each.module_path.name in _ENTRY_MODULES),
        key=lambda each: (not each.is_imported, _ENTRY_MODULES.index(each.module_path.name)),
    )
    deployed = [each for each in entries if each.module_path.name in _ENTRY_MODULES[:2]]
    if len({each.file.parent for each in entries if each in deployed or each.is_imported}) == 1:
        return (deployed or entries)[:1]
    return entries or nearest


def _read_configured_entry(directory: Path) -> tuple[str, str]:
    """Return the module and object that the Flask or FastAPI command is configured to run. Either can be empty."""
    if found := _FLASK_APP.search(read_optional_text(directory / ".flaskenv")):
        return found[1].replace("/", ".").lstrip("."), found[2] or ""
    module, _, name = str(
        read_toml_table(directory / "pyproject.toml", "tool", "fastapi").get("entrypoint", "")
    ).partition(":")
    return module, name


def _format_app_command(directory: Path, app: _AppObject, tree: ast.Module, dependencies: frozenset[str]) -> str:
    root = _find_import_root(directory, app.file, tree)
    module = ".".join(app.module_path.relative_to(root).parts) or app.file.stem
    command = _format_server_command(
        f"{module}:{app.name}", dependencies, is_asgi=app.framework in _ASGI_FRAMEWORKS, is_factory=app.is_factory
    )
    # A threaded worker hangs if its application patches the standard library for gevent.
    if "gevent" in dependencies and "patch_all(" in read_optional_text(directory / app.file):
        command = command.replace("--threads 4", "--worker-class gevent")
    if root.name == "src":
        return f"PYTHONPATH={shlex.quote(str(root))} {command}"
    return f"cd {shlex.quote(str(root))} && {command}" if root.name else command


def _find_import_root(directory: Path, file: Path, tree: ast.Module) -> Path:
    """Return the directory that must be on the module search path for a file's imports to work."""
    imports = [node for node in ast.walk(tree) if isinstance(node, ast.Import | ast.ImportFrom)]
    packages = {
        name.partition(".")[0]
        for node in imports
        for name in ([each.name for each in node.names] if isinstance(node, ast.Import) else [node.module or ""])
        if not getattr(node, "level", 0)
    }
    is_relative = any(getattr(node, "level", 0) for node in imports)
    is_in_package = is_relative or file.stem == "__init__"
    for parent in file.parents[int(is_in_package) :]:
        if any((directory / parent / f"{name}{end}").exists() for name in packages for end in ("", ".py")):
            return parent
    root = file.parent.parent if is_relative else file.parent
    while root.name and (directory / root / "__init__.py").exists():
        root = root.parent
    return root


def _format_server_command(
    target: str, dependencies: frozenset[str], *, is_asgi: bool, is_factory: bool = False
) -> str:
    """Return the command for the server that the project depends on, or for a supplied server if it has none."""
    called = shlex.quote(f"{target}()" if is_factory else target)
    if not is_asgi:
        if "waitress" in dependencies and "gunicorn" not in dependencies:
            proxy = "${FORWARDED_ALLOW_IPS:+--trusted-proxy=* --trusted-proxy-headers=x-forwarded-proto}"
            return f"waitress-serve --host {HOST} --port $PORT {proxy} {'--call ' if is_factory else ''}{shlex.quote(target)}"
        return f"gunicorn {called} --bind {HOST}:$PORT --threads 4"
    if "uvicorn" not in dependencies:
        if "hypercorn" in dependencies:
            return f"hypercorn {called} --bind {HOST}:$PORT"
        if "daphne" in dependencies and not is_factory:
            return f"daphne --bind {HOST} --port $PORT ${{FORWARDED_ALLOW_IPS:+--proxy-headers}} {called}"
    return f"uvicorn {'--factory ' if is_factory else ''}{shlex.quote(target)} --host {HOST} --port $PORT"


def _detect_programs(directory: Path, files: list[Path]) -> list[StartCommand]:
    """Return the commands for Streamlit and Gradio applications and for bots, which have no application object."""
    found = {}
    for file in (each for each in files if len(each.parts) == 1 or each.stem in _PROGRAM_NAMES):
        text, name = read_optional_text(directory / file), shlex.quote(str(file))
        imported = set(_IMPORT.findall(text))
        if imported & {each.lower() for each in _FRAMEWORKS}:
            continue
        if "streamlit" in imported:
            line = f"streamlit run {name} --server.port $PORT --server.address {HOST} --server.headless true"
            found[file] = StartCommand("Streamlit", line)
        elif "gradio" in imported and ".launch(" in text:
            found[file] = StartCommand("Gradio", f"GRADIO_SERVER_NAME={HOST} GRADIO_SERVER_PORT=$PORT python3 {name}")
        elif imported & _BOT_MODULES and _STARTS_BOT.search(text):
            found[file] = _build_bot_command(name, text)
    nearest = [each for each in found if len(each.parts) == len(next(iter(found)).parts)]
    return [found[each] for each in [each for each in nearest if each.stem in _PROGRAM_NAMES] or nearest]


def _build_bot_command(name: str, text: str) -> StartCommand:
    return StartCommand("a Python bot", f"python3 {name}", process="web" if _READS_PORT.search(text) else "worker")


def _detect_script(directory: Path) -> list[StartCommand]:
    """Return the commands for a project without a known framework. A script is run only if it reads ``PORT``."""
    scripts = [
        StartCommand("Python", f"python3 {name}", is_certain=bool(_READS_PORT.search(text)))
        for name in ("app.py", "main.py", "server.py")
        if (directory / name).is_file()
        for text in [read_optional_text(directory / name)]
    ]
    if scripts:
        return [each for each in scripts if each.is_certain] or scripts
    if (directory / "bot.py").is_file():
        return [_build_bot_command("bot.py", read_optional_text(directory / "bot.py"))]
    entry = next(iter(read_toml_table(directory / "pyproject.toml", "project", "scripts").values()), "")
    module, _, function = str(entry).partition(":")
    source = "PYTHONPATH=src " if (directory / "src").is_dir() else ""
    line = f'{source}python3 -c "from {module} import {function}; {function}()"'
    return [StartCommand("Python", line, is_certain=False)] if function else []


def read_dependency_names(directory: Path) -> frozenset[str]:
    """Return the identifiers in the dependency files, which include the names of all listed packages."""
    text = "\n".join(_read_lowercase(directory / name) for name in DEPENDENCY_FILES if "lock" not in name)
    return frozenset(re.findall(r"[a-z][\w-]*", re.sub(r"#.*", "", text)))


def read_code(path: Path) -> str:
    """Return a module's text without comment lines and unused strings, which often contain disabled code."""
    text = read_optional_text(path)
    lines = text.split("\n")
    if tree := _parse_statements(text):
        for node in tree.body:
            if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant):
                for number in range(node.lineno - 1, min(node.end_lineno or 0, len(lines))):
                    lines[number] = ""
    return "\n".join(line for line in lines if not line.lstrip().startswith("#"))


def _read_lowercase(path: Path) -> str:
    return read_optional_text(path).lower()


def read_toml_table(file: Path, *keys: str) -> dict[str, Any]:
    try:
        table = tomllib.loads(read_optional_text(file))
    except ValueError:  # The code that installs the dependencies reports an invalid file.
        return {}
    for key in keys:
        table = inner if isinstance(inner := table.get(key), dict) else {}
    return table
