"""Finds where a Python application starts, and evaluates it with the variables of a trial."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from swarmbus.spec.apps.command_tokens import list_command_tokens
from swarmbus.spec.apps.dockerfile import DOCKERFILE
from swarmbus.spec.apps.needs.python_evaluator import Evaluator
from swarmbus.spec.apps.needs.python_modules import Modules
from swarmbus.spec.apps.needs.python_values import NONE, UNKNOWN, Call, Function, Scope, Value
from swarmbus.spec.apps.python import DEPENDENCY_FILES, SETTINGS_MODULE, detect_python_commands
from swarmbus.spec.apps.source_tree import find_source_files

SETTINGS_VARIABLE: Final = "DJANGO_SETTINGS_MODULE"
_PYTHON_PROGRAM: Final = re.compile(
    r"(?:.*/)?(?:python[\d.]*|[gu]+[nv]icorn|hypercorn|daphne|granian|waitress-serve|uwsgi|flask|fastapi|streamlit"
    r"|celery|.*\.py)"
)
_ROOT: Final = re.compile(r"""(?:\bcd |--(?:chdir|app-dir|pythonpath)[ =]|PYTHONPATH=)["']?([\w./-]+)""")
_TARGET: Final = re.compile(r"(?<![\w./-])([A-Za-z_][\w./]*)(?::([A-Za-z_]\w*))?")
_SERVER_LINE: Final = re.compile(r"icorn|hypercorn|daphne|granian|waitress|(?:flask|fastapi|streamlit)\b.* run")
_INLINE_VARIABLE: Final = re.compile(r"""(?<![\w-])([A-Z][A-Z0-9_]*)=["']?([\w.,:/-]+)["']?(?=\s)""")
_CONFIGURES: Final = re.compile(r"environ|getenv|onnect|_engine|_pool|Redis|redis|[sS]ettings\(|MongoClient|sqlite")


@dataclass(frozen=True)
class Program:
    modules: Modules
    files: tuple[str, ...]
    entries: tuple[tuple[str, str], ...]
    """The file of each module that the server loads, and the name of its application object or factory, if any."""
    manage_script: str
    """Django's ``manage.py``, or an empty string for another framework."""
    commands: str
    """The text of all commands, and of the shell scripts that they run."""
    packages: frozenset[str]
    """The identifiers in the dependency files, which include the names of the packages."""
    package_sources: Mapping[str, str]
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
            for file, name in self.entries:
                module = self._load(run, file, is_script=not name and not self.manage_script)
                if isinstance((factory := module.names.get(name, NONE)).data, Function):
                    run.call(factory, Call("", (), {}))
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
        """Return the module from which ``manage.py`` loads Django's settings, or an empty string if it is unknown."""
        run = Evaluator(self.modules, env.get)
        self.modules.start_evaluation()
        with run.tolerate_limits():
            run.load_file(self.manage_script, "__main__")
        return run.environment.read(Value(SETTINGS_VARIABLE), NONE).text

    def _load(self, run: Evaluator, file: str, *, is_script: bool) -> Scope:
        package, stem = self.modules.format_package(file), Path(file).stem
        run.import_module(package)
        name = package if stem == "__init__" else f"{package}.{stem}".lstrip(".")
        return run.load_file(file, "__main__" if is_script else name)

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
    lines = {name: line or _read_image_command(reader) for name, line in processes.items()}
    tokens = list_command_tokens(directory, lines.values())
    is_unknown = not any(lines.values()) and any(map(reader.has_file, DEPENDENCY_FILES))
    if not is_unknown and not any(map(_PYTHON_PROGRAM.fullmatch, tokens)):
        return None
    files = tuple(each.as_posix() for each in find_source_files(directory, ".py"))
    server = lines.get("web") or next((line for name, line in lines.items() if name != "release"), "")
    text = _expand_scripts(reader, [server])
    scripts = (each for each in files if posixpath.basename(each) == "manage.py" and "django" in reader.read(each))
    manage_script = next(scripts, "")
    modules, entries = _find_entries(directory, text, manage_script)
    if not entries and (detected := detect_python_commands(directory)):
        modules, entries = _find_entries(directory, detected[0].line, manage_script)
    sources = _read_packages(reader)
    return Program(
        modules=modules,
        files=files,
        entries=entries,
        manage_script=manage_script,
        commands=_expand_scripts(reader, list(lines.values())),
        packages=frozenset(sources),
        package_sources=sources,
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


def _find_entries(directory: Path, text: str, manage_script: str) -> tuple[Modules, tuple[tuple[str, str], ...]]:
    roots = (posixpath.normpath(each) for each in _ROOT.findall(text))
    root = next(
        (each for each in roots if not each.startswith(("/", ".")) and Path(directory, each[:200]).is_dir()), ""
    )
    modules = Modules(directory, posixpath.dirname(manage_script) if manage_script else root)
    commands = re.split(r"&&|[;\n]", text.replace("\\\n", " "))
    servers = [each for each in commands if _SERVER_LINE.search(each)]
    entries = list(_list_targets(modules, " ".join(servers or commands), is_served=bool(servers)))
    if manage_script:
        entries = [each for each in entries if each[0].endswith("sgi.py")]
    # A configuration file, such as gunicorn.conf.py, can come before the application.
    return modules, tuple(sorted(entries, key=lambda each: not each[1])[:1] if servers else entries[-1:])


def _list_targets(modules: Modules, command: str, *, is_served: bool) -> Iterator[tuple[str, str]]:
    for target, name in _TARGET.findall(command)[:200]:
        file = modules.find(target.removesuffix(".py").replace("/", "."))
        if file is not None and modules.has_file(file) and (name or "." in target or f"-m {target}" in command):
            yield file, name or ("app" if is_served else "")


def _read_packages(reader: Modules) -> dict[str, str]:
    """Return the file that lists each identifier. A lock file is skipped, because it also lists unused extras."""
    pending = ["requirements.txt", "pyproject.toml", "Pipfile", "setup.py"]
    pending += ["requirements/production.txt", "requirements/prod.txt"]
    found: dict[str, str] = {}
    for file in pending:
        text = re.sub(r"#.*", "", reader.read(file))
        included = (posixpath.join(posixpath.dirname(file), each) for each in re.findall(r"(?m)^-r\s*(\S+)", text))
        pending += [each for each in included if len(pending) < 20]
        for name in re.findall(r"[a-z][\w-]*", text.lower().replace("_", "-")):
            found.setdefault(name, file)
    return found
