"""Finds where a Python application starts, and evaluates it with the variables of a trial."""

from __future__ import annotations

import os
import posixpath
import re
import tomllib
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple

from swarmbus.features.applications.detection.command_tokens import list_command_tokens
from swarmbus.features.applications.detection.dockerfile import DOCKERFILE
from swarmbus.features.applications.detection.needs.python_evaluator import Evaluator
from swarmbus.features.applications.detection.needs.python_modules import Modules
from swarmbus.features.applications.detection.needs.python_values import (
    NONE,
    UNKNOWN,
    Call,
    Function,
    Scope,
    Value,
    walk_values,
    wrap,
)
from swarmbus.features.applications.detection.python import DEPENDENCY_FILES, SETTINGS_MODULE, detect_python_commands
from swarmbus.features.applications.detection.source_tree import find_source_files

SETTINGS_VARIABLE: Final = "DJANGO_SETTINGS_MODULE"
OPTIONAL_SOURCE: Final = "the optional dependencies of pyproject.toml"
_PYTHON_PROGRAM: Final = re.compile(
    r"(?:.*/)?(?:python[\d.]*|[gu]+[nv]icorn|hypercorn|daphne|granian|waitress-serve|uwsgi|flask|fastapi|streamlit"
    r"|celery|.*\.py)"
)
_ROOT: Final = re.compile(r"""(?:\bcd |--(?:chdir|app-dir|pythonpath)[ =]|PYTHONPATH=)["']?([\w./-]+)""")
_TARGET: Final = re.compile(r"""(?<![\w./-])(?:\./)?([A-Za-z_][\w./]*)(?::([A-Za-z_]\w*)(?:\(\\?["'](\w+))?)?""")
_TARGETS_MAX: Final = 200
_DEPENDENCY_FILES_MAX: Final = 20
_SERVER_LINE: Final = re.compile(r"icorn|hypercorn|daphne|granian|waitress|(?:flask|fastapi|streamlit)\b.* run")
_INLINE_VARIABLE: Final = re.compile(r"""(?<![\w-])([A-Z][A-Z0-9_]*)=["']?([\w.,:/-]+)["']?(?=\s)""")
_CONFIGURES: Final = re.compile(r"environ|getenv|onnect|_engine|_pool|Redis|redis|[sS]ettings\(|MongoClient|sqlite")


class Entry(NamedTuple):
    """The module that starts an application."""

    file: str
    name: str
    """The application object or factory, if the command names it."""
    argument: str
    """The string that the command passes to the factory."""
    is_script: bool


@dataclass(frozen=True)
class Program:
    modules: Modules
    files: tuple[str, ...]
    entry: Entry | None
    manage_script: str
    """Django's management script, or an empty string for another framework."""
    commands: str
    """The text of all commands, and of the shell scripts that they run."""
    packages: Mapping[str, str]
    """The dependency file that has each identifier. The identifiers include the names of the packages."""
    inline_variables: Mapping[str, str]
    """The variables that the web command sets, which take precedence over any others."""

    def evaluate(
        self, env: Mapping[str, str], fallback: Callable[[str], str | None] | None = None, *, is_deep: bool = False
    ) -> Evaluator:
        """Evaluate the server's startup. ``fallback`` supplies the variables that ``env`` lacks.

        A deep evaluation also covers Django's views, and the functions that run only after startup.
        """
        known = {"PORT": "8000", **env, **self.inline_variables}
        run = Evaluator(self.modules, lambda name: known.get(name, fallback(name) if fallback else None))
        self.modules.start_evaluation()
        with run.tolerate_limits():
            if self.entry is not None:
                self._load(run, self.entry)
            if self.manage_script:
                self._load_django_settings(run)
            if is_deep:
                run.import_module(run.settings.get("ROOT_URLCONF", NONE).text)
                run.call_remaining_functions(self._is_configuring)
        return run

    def find_settings_module(self, run: Evaluator) -> str:
        """Return the module from which the server loads Django's settings."""
        if name := run.environment.read(Value(SETTINGS_VARIABLE), NONE).text:
            return name
        found = SETTINGS_MODULE.search(self.modules.read(self.manage_script))
        return found[1] if found else ""

    def find_management_settings(self, env: Mapping[str, str]) -> str:
        """Return the module from which management commands load Django's settings, or an empty string if unknown."""
        run = Evaluator(self.modules, env.get)
        self.modules.start_evaluation()
        with run.tolerate_limits():
            run.load_file(self.manage_script, "__main__")
        return run.environment.read(Value(SETTINGS_VARIABLE), NONE).text

    def _load(self, run: Evaluator, entry: Entry) -> None:
        package, stem = self.modules.format_package(entry.file), Path(entry.file).stem
        run.import_module(package)
        name = package if stem == "__init__" else f"{package}.{stem}".lstrip(".")
        module = run.load_file(entry.file, "__main__" if entry.is_script else name)
        if isinstance((factory := module.names.get(entry.name, NONE)).data, Function):
            run.call(factory, Call("", [Value(entry.argument)] if entry.argument else [], {}))

    def _load_django_settings(self, run: Evaluator) -> None:
        source = run.find_object(self.find_settings_module(run))
        if isinstance(module := source.data, Scope) and "DJANGO_CONFIGURATION" in run.environment.reads:
            name = run.environment.read(Value("DJANGO_CONFIGURATION"), NONE)
            classes = [key for key, each in module.names.items() if isinstance(each.data, Scope) and each.data.is_class]
            run.environment.note_switch(name, map(Value, classes))
            source = module.names.get(name.text, UNKNOWN)
        run.load_settings(source)

    def _is_configuring(self, function: Function) -> bool:
        lines = self.modules.read_lines(function.scope.file)[function.node.lineno - 1 : function.node.end_lineno]
        return bool(_CONFIGURES.search("\n".join(lines)))


def find_program(directory: Path, processes: Mapping[str, str]) -> Program | None:
    """Return the Python program that the processes run, or None if they run none."""
    reader = Modules(directory, "")
    # Without a command, the image of a Dockerfile decides what runs.
    lines = {name: line or _read_image_command(reader) for name, line in (processes or {"web": ""}).items()}
    server = lines.get("web") or next((line for name, line in lines.items() if name != "release"), "")
    is_only_language = not (server and any(map(reader.has_file, ("package.json", "go.mod"))))
    runs_python = any(map(_PYTHON_PROGRAM.fullmatch, list_command_tokens(directory, [server])))
    if not runs_python and not (is_only_language and any(map(reader.has_file, DEPENDENCY_FILES))):
        return None
    files = tuple(each.as_posix() for each in find_source_files(directory, ".py"))
    text = _expand_scripts(reader, [server])
    scripts = (each for each in files if posixpath.basename(each) == "manage.py" and "django" in reader.read(each))
    manage_script = next(scripts, "")
    modules, entry = _find_entry(directory, text, manage_script)
    if entry is None and (detected := detect_python_commands(directory)):
        modules, entry = _find_entry(directory, detected[0].line, manage_script)
    return Program(
        modules=modules,
        files=files,
        entry=entry,
        manage_script=manage_script,
        commands=_expand_scripts(reader, list(lines.values())),
        packages=_read_packages(modules),
        inline_variables=dict(_INLINE_VARIABLE.findall(server)),
    )


def _read_image_command(reader: Modules) -> str:
    found = re.findall(r"(?im)^(?:CMD|ENTRYPOINT)\s(.*)", reader.read(DOCKERFILE))
    return re.sub(r"""[][",\s]+""", " ", " ".join(found)).strip()


def _expand_scripts(reader: Modules, lines: list[str]) -> str:
    names = sorted(list_command_tokens(reader.directory, lines))
    scripts = (
        reader.read(name)
        for name in names
        if name.endswith((".sh", ".ini")) or re.match(r"#!.*sh\b", "" if "." in name else reader.read(name))
    )
    return re.sub(r"(?m)^[ \t]*#.*", "", "\n".join((*lines, *scripts)))


def _find_entry(directory: Path, text: str, manage_script: str) -> tuple[Modules, Entry | None]:
    roots = (each for each in map(posixpath.normpath, _ROOT.findall(text)) if not each.startswith(("/", ".")))
    root = next((each for each in roots if os.path.isdir(directory / each)), "")
    modules = Modules(directory, posixpath.dirname(manage_script) if manage_script else root)
    servers = [each for each in re.split(r"&&|[;\n]", text.replace("\\\n", " ")) if _SERVER_LINE.search(each)]
    command, entries = " ".join(servers) or text, []
    for target, name, argument in _TARGET.findall(command)[:_TARGETS_MAX]:
        file = modules.find(target.removesuffix(".py").replace("/", ".")) or ""
        is_module = name or "." in target or f"-m {target}" in command
        is_other = not file.endswith("sgi.py") if manage_script else "gunicorn" in file
        if is_module and not is_other and modules.has_file(file):
            entries.append(Entry(file, name, argument, is_script=not servers))
    return modules, max(reversed(entries), key=lambda each: bool(each.name), default=None)


def _read_packages(reader: Modules) -> dict[str, str]:
    """Return the file that lists each identifier. A lock file is skipped, because it also lists unused extras."""
    required, optional = _read_pyproject_dependencies(reader)
    texts = {"pyproject.toml": required}
    pending = ["requirements.txt", "Pipfile", "setup.py", "requirements/production.txt", "requirements/prod.txt"]
    pending += [] if reader.has_file("requirements.txt") else ["requirements.in"]
    pending.append(posixpath.join(reader.root, "requirements.txt"))
    for file in pending:
        texts[file] = re.sub(r"#.*", "", reader.read(file))
        included = re.findall(r"(?m)^-r\s*(\S+)", texts[file])[: max(_DEPENDENCY_FILES_MAX - len(pending), 0)]
        pending += [posixpath.join(posixpath.dirname(file), each) for each in included]
    found: dict[str, str] = {}
    for source, text in (*texts.items(), (OPTIONAL_SOURCE, optional)):
        for name in re.findall(r"[a-z][\w-]*", text.lower().replace("_", "-")):
            found.setdefault(name, source)
    return found


def _read_pyproject_dependencies(reader: Modules) -> tuple[str, str]:
    """Return the text of the dependencies for production, and of those in the other extras and groups."""
    try:
        table = wrap(tomllib.loads(reader.read("pyproject.toml")))
    except (ValueError, RecursionError):  # The code that installs the dependencies reports an invalid file.
        return "", ""
    project, poetry = table.get("project"), table.get("tool").get("poetry")
    required = [project.get("dependencies"), poetry.get("dependencies")]
    optional: list[Value] = []
    for groups in (project.get("optional-dependencies"), table.get("dependency-groups"), poetry.get("group")):
        for name, each in groups.data.items() if isinstance(groups.data, dict) else ():
            (required if name.startswith(("prod", "deploy")) else optional).append(each)
    return _format_names(required), _format_names(optional)


def _format_names(values: list[Value]) -> str:
    return " ".join(" ".join(x.data) if isinstance(x.data, dict) else x.text for x in walk_values(values))
