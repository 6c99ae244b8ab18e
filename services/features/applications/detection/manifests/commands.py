"""Converts the shell commands of a manifest to Procfile lines.

On Render, one build command installs packages, builds assets, and often migrates the database. Here, the builders
install the packages, and the build runs on the user's computer, which can't reach the database. The command is therefore
split into statements: installations are dropped, those that use the database become the release line, and the rest
remain the build line. A statement that can delete or overwrite data is in neither line.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from swarmbus.features.applications.detection.command_tokens import list_command_lines
from swarmbus.features.applications.detection.manifests.fields import FILE_BYTES_MAX
from swarmbus.features.applications.detection.needs.data_risks import DESTRUCTIVE_TERMS
from swarmbus.features.applications.detection.node import read_node_package
from swarmbus.features.applications.detection.source_tree import HOST, read_optional_text
from swarmbus.kit.errors import InvalidArgument

_TOKEN: Final = re.compile(
    r"""<<-?[ \t]*(?P<quote>['"]?)(?P<end>\w+)(?P=quote)(?s:.*?)(?:\n\t*(?P=end)$|\Z)"""
    r"""|(?P<comment>(?<!\S)#.*)|&&|\|\||[;\n()|]|[ \t]+"""
    r"""|(?:'[^']*'|"(?:[^"\\]|\\[\s\S])*"|\\.|[^\s;&|()<'"\\])+|.""",
    re.MULTILINE,
)
_OPENERS: Final = frozenset({"if", "for", "while", "until", "case", "{"})
_CLOSERS: Final = frozenset({"fi", "done", "esac", "}"})
_SEPARATORS: Final = frozenset({"\n", ";", "&&"})
_BEFORE_COMMAND: Final = _SEPARATORS | {"||", "|", "(", ")", "then", "do", "else", "{"}
_ENVIRONMENT_RUNNER: Final = re.compile(
    r"(?<![\w/.-])(?:(?:poetry|pipenv|pdm|uv) run (?:--(?:frozen|locked|no-sync|no-dev|active) )*(?!-)|(?:\./)?\.?venv/bin/(?!activate))"
)
_ASSIGNMENTS: Final = r"(?:\w+=\S* +)*"
_PYTHON: Final = r"(?:python[\d.]* +)"
_SCRIPT: Final = re.compile(r"(?:(?:/bin/)?(?:ba)?sh +(?:-\w+ +)?|(?:source|\.) +)?([\w./-]+)")
_NO_EFFECT: Final = re.compile(
    r"set +[-+][^|]*|echo\b[^>|]*|exit 0|chmod +\S+ +\S+\.sh|(?:source|\.) +\S*(?:activate|/env)"
)
_CONTEXT: Final = re.compile(r"(?:cd|export|pushd|popd)\b.*|\w+=(?:\S*|\"[^\"]*\"|'[^']*')|\w+ *\(\)[\s\S]*")
_INSTALLS_TOOLS_OR_PYTHON: Final = re.compile(
    rf"{_ASSIGNMENTS}(?:(?:{_PYTHON}-m +|uv +)?(?:pip[\d.]*|pipx|poetry|pipenv|pdm|uv) +(?:install|sync|config|cache|export)\b.*"
    rf"|{_PYTHON}-m +venv .*|uv venv.*|corepack .*|npm +(?:i|install) +(?:-g|--global) +(?:npm|pnpm|yarn)\S*"
    r"|curl .*(?:astral\.sh|python-poetry\.org).*|go mod (?:download|tidy))"
)
_INSTALLS_NODE: Final = re.compile(
    rf"{_ASSIGNMENTS}(?:(?:npm|pnpm|yarn|bun) +(?:install|ci|i|prune)|yarn)(?: +(?!--prefix|--cwd|--dir)--[\w=-]+)*"
)
_INSTALLS_SYSTEM: Final = re.compile(r"(?:sudo +)?(?:apt|apt-get|apk|yum) .*")
_NAMED_PACKAGE: Final = re.compile(
    r"pip[\d.]* +install +(?:(?:-U|--[\w-]+) +)*(?:-r +(?!(?:\./)?requirements\.txt)"
    r"|(?!(?:pip|setuptools|wheel|poetry|pipenv|uv|gunicorn|uvicorn)\b)[A-Za-z])"
)
_COLLECTS_STATIC: Final = re.compile(rf"{_PYTHON}?\S*manage\.py +collectstatic(?: +(?:--no-?input|--clear|-c))*")
_DEFAULT_BUILD: Final = re.compile(r"(?:npm|pnpm|yarn|bun) +(?:run +)?build")
_MIGRATES: Final = re.compile(
    r"manage\.py +migrate\b|\balembic\b.* upgrade\b|\bflask\b.* db +upgrade\b|\bprisma +migrate +deploy\b"
    r"|\bknex\b.* migrate:latest\b|\bsequelize\S* +db:migrate(?!:)|\bdrizzle-kit +migrate\b"
)
_USES_DATABASE: Final = re.compile(
    r"manage\.py +(?!collectstatic|compress|compile|tailwind|make|check|spectacular|sass)\w"
    r"|(?<![a-z])(?:migrat(?:e|ions?)|seed\w*|(?:init|create|setup)[_:-]?(?:db|database|tables)|create_all|psql)\b"
    r"(?![:_ -](?:generate|create)|/)|\bdb[: ](?:push|deploy|setup|init)\b|\bdrizzle-kit +push|superuser"
)
_NAMES_DATABASE: Final = re.compile(
    r"(?i)(?<![a-z])(?:(?:drop|reset)?(?:db|database)|drop_all|prisma|sequelize|typeorm|knex|alembic|drizzle-kit)(?![a-z])"
)
_DESTRUCTIVE: Final = re.compile(
    rf"(?i)(?<![a-z])(?:(?:{DESTRUCTIVE_TERMS})(?:db|database)?|migrate[ :]dev|delete from)(?![a-z])"
)
_PORT_ARGUMENT: Final = re.compile(
    r"""(?P<option>--port[= ]+|(?<!\S)-p +(?=\d{4})|\bPORT=)\d+\b"""
    r"""|(?:(?<=--bind[= ])|(?<=-b )|(?=['"]?[0\[]))(?P<quote>['"]?)(?P<host>0\.0\.0\.0|\[::\]|):\d+\b(?P=quote)"""
)
_LAST_SERVER: Final = re.compile(rf"(?:^|&& *|; *)(?:exec +)?(?:{_PYTHON}-m +)?(?:uvicorn|fastapi run)\b([^;&|#]*)$")


class BuildParts(NamedTuple):
    build: str
    release: str
    skipped: tuple[str, ...]
    """The statements that install something that the application's dependency files may lack."""
    destructive: tuple[str, ...] = ()
    """The commands that can delete or overwrite data, which are left to the user."""


def convert_command(text: str) -> str:
    """Return a command as one line, without the tools that select a virtual environment, which a task already has."""
    text = _ENVIRONMENT_RUNNER.sub("", text.replace("\r\n", "\n").replace("\\\n", " ").replace("\0", "")).strip()
    return join_statements(split_statements(text)) if "\n" in text else text


def with_assigned_port(line: str) -> str:
    """Return a server's command with ``$PORT`` instead of a fixed port, which Render would have found by scanning."""
    line = _PORT_ARGUMENT.sub(lambda found: f"{found['option'] or found['host'] + ':'}$PORT", line)
    if server := _LAST_SERVER.search(line):
        line += "" if "--host" in server[1] else f" --host {HOST}"
        line += "" if "--port" in server[1] else " --port $PORT"
    return line


def is_migration(line: str) -> bool:
    """Return whether a command only migrates a database, and is therefore safe to repeat."""
    statements = split_statements(line)
    return bool(statements) and all(_MIGRATES.search(each) and not re.search(r"[|&\n]", each) for each in statements)


def split_statements(text: str) -> list[str]:
    """Split shell code at its top-level ``;``, ``&&``, and line breaks. A compound command stays in one piece."""
    statements, current, previous = [], "", "\n"
    blocks = parentheses = 0
    for token in _TOKEN.finditer(text):
        word = token[0]
        if token["comment"]:
            continue
        if previous in _BEFORE_COMMAND:
            blocks = max(0, blocks + (word in _OPENERS) - (word in _CLOSERS))
        parentheses = max(0, parentheses + (word == "(") - (word == ")"))
        if word in _SEPARATORS and not blocks and not parentheses and previous not in {"||", "|"}:
            statements.append(current.strip())
            current = ""
        else:
            current += word
        previous = word if word.strip(" \t") else previous
    return list(filter(None, (*statements, current.strip())))


def join_statements(statements: Sequence[str]) -> str:
    """Return one line that runs the statements, and stops at the first one that fails."""
    if any("\n" in each or "[[" in each for each in statements):
        lines = [*each.split("\n") for each in statements]
        return f"""bash -ec "$(printf '%s\\n' {shlex.join(lines)})\""""
    return " && ".join(f"{{ {each}; }}" if "||" in each and len(statements) > 1 else each for each in statements)


def split_build_command(directory: Path, text: str) -> BuildParts:
    """Return the parts of a build command that runs in a directory, including those of the scripts that it calls."""
    build: list[str] = []
    release: list[str] = []
    skipped, destructive, is_in_root, scripts = [], [], True, _read_package_scripts(directory)
    for statement in _expand_scripts(directory, text):
        if _NO_EFFECT.fullmatch(statement) or _COLLECTS_STATIC.fullmatch(statement):
            continue
        if _CONTEXT.fullmatch(statement):
            build.append(statement)
            release.append(statement)
            is_in_root = is_in_root and not statement.startswith(("cd", "pushd"))
        elif _INSTALLS_SYSTEM.fullmatch(statement) or _NAMED_PACKAGE.search(statement):
            skipped.append(statement)
        elif _is_installation(statement):
            continue
        elif _INSTALLS_NODE.fullmatch(statement):
            if not is_in_root:  # The build has NODE_ENV=production, with which npm omits the build tools.
                build.append(f"{statement} --include=dev" if statement.startswith("npm") else statement)
        elif _runs_destructive(directory, statement, scripts if is_in_root else {}):
            destructive.append(join_statements([*filter(_CONTEXT.fullmatch, release), statement]))
        else:
            (release if _uses_database(statement) else build).append(statement)
    build, release = _without_unused_context(build), _without_unused_context(release)
    is_default = len(build) == 1 and _DEFAULT_BUILD.fullmatch(build[0])
    line = "" if is_default else join_statements(build)
    return BuildParts(line, join_statements(release), tuple(skipped), tuple(destructive))


def _read_package_scripts(directory: Path) -> Mapping[str, str]:
    try:
        package = read_node_package(directory)
    except InvalidArgument:  # The build reports an invalid file.
        return {}
    return package.scripts if package else {}


def _runs_destructive(directory: Path, statement: str, scripts: Mapping[str, str]) -> bool:
    """Return whether a statement, or a script that it calls, can delete or overwrite a database's data."""
    if _DEFAULT_BUILD.fullmatch(statement):  # The builder runs this script even without a build line.
        return False
    lines = list_command_lines(directory, [statement], [scripts])
    return any(_is_destructive(each) for line in lines for each in split_statements(line))


def _is_destructive(statement: str) -> bool:
    is_about_data = _uses_database(statement) or _NAMES_DATABASE.search(statement)
    return bool(is_about_data and _DESTRUCTIVE.search(statement) and not _NO_EFFECT.fullmatch(statement))


def _is_installation(statement: str) -> bool:
    """Return whether a statement, which may be compound, installs Python packages or a package manager."""
    parts = re.split(r"[\n;]|&&|\|\||\b(?:then|else)\b", statement)
    return any(_INSTALLS_TOOLS_OR_PYTHON.fullmatch(each.strip()) for each in parts) and not _uses_database(statement)


def _uses_database(statement: str) -> bool:
    return bool(_MIGRATES.search(statement) or _USES_DATABASE.search(statement))


def _without_unused_context(statements: list[str]) -> list[str]:
    while statements and _CONTEXT.fullmatch(statements[-1]):
        statements = statements[:-1]
    return statements


def _expand_scripts(directory: Path, text: str) -> Iterator[str]:
    """Yield a command's statements, with those of a shell script instead of its call if they must be separated."""
    for statement in _list_statements(text):
        called = _SCRIPT.fullmatch(statement)
        name = called[1] if called and ".." not in called[1] and not called[1].startswith("/") else ""
        script = read_optional_text(directory / name) if name else ""
        is_shell = len(script) <= FILE_BYTES_MAX and (name.endswith(".sh") or re.match(r"#!.*sh\b", script))
        inner = _list_statements(script) if is_shell else []
        tests = (_is_installation, _INSTALLS_NODE.fullmatch, _uses_database, _is_destructive)
        if any(test(each) for each in inner for test in tests):
            path = f"./{name.removeprefix('./')}"
            yield from (re.sub(r"\$0\b|\$\{(?:0|BASH_SOURCE(?:\[0\])?)\}", path, each) for each in inner)
        else:
            # The script may not be executable, because the statement that makes it so is dropped.
            yield f"bash {name}" if inner and statement == name else statement


def _list_statements(text: str) -> list[str]:
    text = text.replace("\r\n", "\n").replace("\\\n", " ").replace("\0", "")
    return split_statements(_ENVIRONMENT_RUNNER.sub("", text))
