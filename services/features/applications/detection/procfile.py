"""Converts a Procfile, as used by Heroku, to a stack file with one service per process type."""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from shutil import which
from typing import Final, NamedTuple

from swarmbus.features.applications.detection.command_tokens import list_command_tokens
from swarmbus.features.applications.detection.detection import detect_start_command
from swarmbus.features.applications.detection.manifests.model import DeclaredProcess
from swarmbus.features.applications.detection.node_workspaces import find_enclosing_workspace
from swarmbus.kit.errors import InvalidArgument, Problem
from swarmbus.kit.model.networking.ingress import LABELS, effective_port
from swarmbus.kit.model.networking.port_policies import format_access_options
from swarmbus.kit.model.previous_release.linked_paths import split_links
from swarmbus.kit.model.published_addresses import HTTP_PORTS
from swarmbus.kit.model.specs import ServiceSpec, get_argv
from swarmbus.kit.model.syntax.cron import parse_cron
from swarmbus.kit.model.workloads.app_domains import without_domains
from swarmbus.kit.model.workloads.app_variables import RELEASE, escape_template
from swarmbus.spec.stack.scaling import render_scaling_keys
from swarmbus.spec.stack.verify import render_verify_key
from swarmbus.spec.text_files import read_user_file

PROCFILE: Final = "Procfile"
WEB: Final = "web"
BUILD: Final = "build"
"""The line with this name is the build command, not a process."""
PACKAGES: Final = "packages"
"""The line with this name lists conda packages, unless it is a command."""
_PACKAGE_LIST: Final = re.compile(r"[a-z][\w.+-]*[<>=!~:]+\d|-|\S*(?:::|://)")
"""Matches a line that starts with a version or a channel."""
_COMMAND: Final = re.compile(
    r"""[$;&`"'(/]|\s[-|]|\w:\w|\.(?:py|[cm]?js|ts|sh|rb|php|jar)(?!\S)|\s(?:run|start|serve|server|worker)(?!\S)"""
    r"|^[A-Z_]+=|^(?:exec|env|echo|sleep|npm|npx|bundle|rake) "
)
_QUOTED_PACKAGES: Final = re.compile(r"""(["'])([a-z][\w.+,*<>=!~ -]*)\1""")
_PROCFILE_HEADER: Final = "# The commands are in the Procfile, or are detected if there is none.\n"
_DOCKERFILE_HEADER: Final = "# The image is built from the Dockerfile.\n"
_EXAMPLES: Final = """\
# For a website with HTTPS, deploy it and run:
#     swarmctl app domain add www.example.org
# Files that a process writes in its working directory persist without a volume."""
_SHUTDOWN_PERIOD: Final = "30s"
"""Heroku's limit, on which programs rely: Sidekiq returns unfinished jobs to their queue only after 25 seconds."""
_LINE: Final = re.compile(r"([A-Za-z0-9_-]+)\s*:\s*(\S.*)")
_SCHEDULED: Final = re.compile(r"(@[a-z]+|[\d*][\d*,/-]*\s+[\d*]\S*(?:\s+\S+){0,3})(?:\s+(.*))?")
"""Matches a command that starts with a schedule, as in a crontab. No program has such a name."""
_SHELL: Final = ("sh", "-c", 'exec "$(command -v bash || echo sh)" -c "$1"', "sh")
"""Runs the next argument with bash, as Heroku does, or with sh on a node that has no bash."""
_LOAD_PROFILE: Final = 'for script in .profile.d/*.sh .profile; do [ ! -f "$script" ] || . "./$script"; done'
_WORD: Final = re.compile(r"[^\s;&|]+")


class DeclaredCommands(NamedTuple):
    """The commands that a stack file must contain, because neither a Procfile nor detection provides them."""

    directory: Path
    root: str
    """The subdirectory that the processes are built from."""
    build: str
    processes: Mapping[str, DeclaredProcess]


def read_procfile(text: str) -> dict[str, str]:
    """Return the commands by process type. Raises InvalidArgument with all errors."""
    processes: dict[str, str] = {}
    problems: list[Problem] = []
    for number, line in enumerate(text.splitlines(), 1):
        if not line.strip() or line.lstrip().startswith("#"):
            continue
        found = _LINE.fullmatch(line.strip())
        if found is None:
            hint = "for example, web: python app.py"
            problems.append(
                Problem(
                    path=f"{PROCFILE}:{number}",
                    reason="must have the form NAME: COMMAND",
                    value=line.strip(),
                    hint=hint,
                )
            )
        elif found[1] in processes:
            problems.append(Problem(path=f"{PROCFILE}:{number}", reason="is a duplicate", value=found[1]))
        elif reason := _find_schedule_problem(found[1], found[2]):
            hint = "for example, cleanup: 30 2 * * * python cleanup.py"
            problems.append(Problem(path=f"{PROCFILE}:{number}", reason=reason, value=found[2], hint=hint))
        else:
            processes[found[1]] = found[2]
    if not processes and not problems:
        problems.append(
            Problem(path=PROCFILE, reason="defines no processes", hint="add a line such as web: python app.py")
        )
    if problems:
        raise InvalidArgument.of(tuple(problems))
    return processes


def _find_schedule_problem(name: str, line: str) -> str:
    if (found := _SCHEDULED.fullmatch(line)) is None:
        return ""
    try:
        parse_cron(found[1])
    except ValueError as error:
        return f"has an invalid schedule: {error}"
    if name in {WEB, RELEASE, BUILD, PACKAGES}:
        return f"cannot have a schedule, because its name is {name}"
    return "" if found[2] and not re.match(r"[\d*,/-]+\s", found[2]) else "must have five fields, and then a command"


def read_scheduled_processes(directory: Path) -> dict[str, DeclaredProcess]:
    """Return the processes of a directory's Procfile that start with a schedule. Raises InvalidArgument."""
    lines = read_procfile_lines(directory).items()
    return {name: DeclaredProcess(found[2], found[1]) for name, line in lines if (found := _SCHEDULED.fullmatch(line))}


def read_procfile_lines(directory: Path) -> dict[str, str]:
    """Return the lines of a directory's Procfile by name, or none without that file. Raises InvalidArgument."""
    file = directory / PROCFILE
    return read_procfile(read_user_file(file, "deploy")) if file.exists() else {}


def choose_concurrency(directory: Path, commands: Iterable[str]) -> dict[str, str]:
    """Return Heroku's default for a Procfile that runs Gunicorn, whose single worker serves one request at a time.

    Other servers don't need it, and more workers would split the state that their applications keep in memory.
    """
    tokens = list_command_tokens(directory, commands) if (directory / PROCFILE).exists() else frozenset()
    is_serial = "gunicorn" in tokens and tokens.isdisjoint({"--threads", "--worker-class", "-k"})
    return {"WEB_CONCURRENCY": "2"} if is_serial else {}


def read_build_command(directory: Path) -> str:
    """Return the build line of a directory's Procfile, or an empty string. Raises InvalidArgument."""
    return read_procfile_lines(directory).get(BUILD, "")


def read_packages(directory: Path, commands: Sequence[str] = ()) -> tuple[str, ...]:
    """Return the packages that a directory's Procfile lists, unless that line is among the services' ``commands``."""
    try:
        line = read_procfile_lines(directory).get(PACKAGES, "")
    except InvalidArgument:  # A stack file that specifies every command doesn't need a valid Procfile.
        return ()
    text = _QUOTED_PACKAGES.sub(r"\2", re.split(r"(?:^|\s)#", line)[0])
    is_command = line in commands or (_COMMAND.search(text) and not _PACKAGE_LIST.match(text))
    return () if is_command else tuple(re.sub(r",(?![<>=!~])", " ", text).split())


def find_packages_process(directory: Path, app: str, deployed: Iterable[ServiceSpec]) -> dict[str, str]:
    """Return the ``packages`` line as a process, if a deployed process of that name runs the same program."""
    line = read_procfile_lines(directory).get(PACKAGES)
    for each in (spec.task.container for spec in deployed if spec.annotations.name == f"{app}_{PACKAGES}"):
        if line and (extract_shell_line(get_argv(each)) or "").split()[:1] == line.split()[:1]:
            return {PACKAGES: line}
    return {}


def read_procfile_processes(directory: Path) -> dict[str, str]:
    """Return the commands of a directory's processes, which are empty without a Procfile. Raises InvalidArgument."""
    settings = {BUILD, PACKAGES} if read_packages(directory) else {BUILD}
    commands = {name: process.line for name, process in read_scheduled_processes(directory).items()}
    return {name: line for name, line in (read_procfile_lines(directory) | commands).items() if name not in settings}


def parse_procfile_command(line: str, directory: Path | None = None) -> tuple[str, ...]:
    """Return the command that runs a Procfile line, after the profile scripts of the application in ``directory``.

    The line is passed to the shell unchanged. The stop signal reaches its programs even if the shell doesn't replace
    itself with them, because the process driver signals the remaining processes when the shell exits.
    """
    workspace = None if directory is None else find_enclosing_workspace(directory)
    setup = [format_cd_command(workspace[1])] if workspace else []
    if directory is not None and any((directory / name).exists() for name in (".profile", ".profile.d")):
        setup.append(_LOAD_PROFILE)
    return *_SHELL, "\n".join((*setup, line))


def format_cd_command(member: str) -> str:
    """Return the command with which a workspace member's processes start, because the whole workspace is uploaded."""
    return f"cd {shlex.quote(member)}"


def extract_shell_line(argv: Sequence[str]) -> str | None:
    """Return the line of a Procfile command or of a plain ``sh -c`` command, or None for any other command."""
    argv = split_links(argv)[1]
    if tuple(argv[:-1]) == _SHELL:
        return argv[-1].rpartition("\n")[2]
    return argv[2] if len(argv) > 2 and argv[0] in {"sh", "bash"} and argv[1] == "-c" else None


def find_procfile_command(directory: Path, process_type: str) -> tuple[str, ...]:
    """Return a process type's command, or () if there is none. Raises InvalidArgument.

    If no Procfile defines a process, the command is detected. A scheduled line must not run as a lasting service.
    """
    if process_type in read_scheduled_processes(directory):
        return ()
    processes = read_procfile_processes(directory)
    line = (read_procfile_lines(directory) if process_type == PACKAGES else processes).get(process_type)
    if not processes and (detected := detect_start_command(directory)) and detected.process == process_type:
        line = detected.line
    return () if line is None else parse_procfile_command(line, directory)


def collect_command_warnings(processes: Mapping[str, str], directory: Path) -> list[str]:
    """Return warnings about misspelled special process types, and about local executables without ``./``."""
    effects = {WEB: "gets a port", RELEASE: "runs once before each version", PACKAGES: "lists conda packages"}
    found = [
        f"{name}: only a process named {name.lower()}, in lowercase, {effects[name.lower()]}"
        for name in processes
        if name.lower() in effects and name not in effects
    ]
    if PACKAGES in processes:
        found.append(f"{PACKAGES}: this line runs as a process; to list conda packages, use only NAME or NAME=VERSION")
    for name, line in processes.items():
        first = next((token for token in _WORD.findall(line) if "=" not in token and token != "exec"), "")
        if first and "/" not in first and (directory / first).is_file() and which(first) is None:
            found.append(f"{name}: {first} is in this directory but not on PATH; use ./{first}")
    return found


def _build_access_labels(spec: ServiceSpec, target: int) -> dict[str, str]:
    """Return the labels that give a target port the access controls of the service's closest current port."""
    ports = sorted(spec.endpoint.ports, key=lambda each: (each.target_port != target, each.published_port))
    options = format_access_options(effective_port(ports[0], spec.annotations.labels).ingress) if ports else {}
    return {f"{LABELS}{target}.{name}": value for name, value in options.items()}


def _render_port(target: int, current: ServiceSpec | None) -> str:
    """Return the port of ``web``. The gateway parses its requests, so that it passes no idle connection to a task."""
    options = [effective_port(x, current.annotations.labels).ingress for x in current.endpoint.ports] if current else []
    # An image can serve another protocol. On an HTTP port, ``proxy-from`` no longer accepts the PROXY protocol.
    if target not in HTTP_PORTS or any(each.proxy_from and each.http is None for each in options):
        return f'"{target}"'
    return f"{{target: {target}, x-ingress: {{http: true, drain: {_SHUTDOWN_PERIOD}}}}}"


def _format_yaml(value: object) -> str:
    """Return a value as one line of a stack file, in which it isn't interpolated."""
    text = json.dumps(value, ensure_ascii=False).replace("$", "$$")
    return "".join(each if each.isprintable() else f"\\U{ord(each):08x}" for each in text)


def _render_source_keys(process_type: str, declared: DeclaredCommands | None) -> list[str]:
    """Return the keys that define what a native process is built from and runs."""
    if declared is None:
        return ["build: ."]
    build = {"context": declared.root, **({"x-command": declared.build} if declared.build else {})}
    keys = [f"build: {'.' if build == {'context': '.'} else _format_yaml(build)}"]
    if process := declared.processes.get(process_type):
        keys.append(
            f"command: {_format_yaml(parse_procfile_command(process.line, declared.directory / declared.root))}"
        )
        if values := {name: escape_template(value) for name, value in process.environment.items()}:
            keys.append(f"environment: {_format_yaml(values)}")
    return keys


def render_stack_file(
    name: str,
    processes: Iterable[str],
    replicas: Mapping[str, int],
    container_port: int,
    deployed: Mapping[str, ServiceSpec] | None,
    declared: DeclaredCommands | None = None,
) -> str:
    """Return a stack file that is equivalent to a Procfile.

    ``replicas`` has the current replica count of each process type. The commands aren't copied, and are still read from
    the Procfile. With ``container_port``, the services run the image of the Dockerfile, which listens on that port.
    Then ``web`` runs the image's own command, and the other commands are copied from ``processes``.
    ``deployed`` has the current specs, whose settings for autoscaling, metrics, canaries, verification, and access are
    copied. The commands in ``declared`` are copied too.
    """
    port = container_port or 80
    header = (_DOCKERFILE_HEADER if container_port else _PROCFILE_HEADER) + _EXAMPLES
    schedules = {name: each.schedule for name, each in declared.processes.items()} if declared else {}
    lines = [header, f"name: {json.dumps(name)}", "services:"]
    for process_type in processes:
        runtime = f'environment: {{PORT: "{port}"}}' if container_port else "x-driver: process"
        source = _render_source_keys(process_type, None if container_port else declared)
        lines += [f"  {process_type}:", *(f"    {each}" for each in (runtime, *source))]
        # Without an init process, a container's program that has no handler ignores SIGTERM, and so uses the whole
        # period at each release. An image's own command gets neither, because it can require PID 1.
        if container_port and process_type != WEB and isinstance(processes, Mapping):
            lines += [f"    entrypoint: {_format_yaml(['sh', '-c', processes[process_type]])}", "    init: true"]
        if not container_port or process_type != WEB:
            lines += [f"    stop_grace_period: {_SHUTDOWN_PERIOD}"]
        current = (deployed or {}).get(process_type)
        if process_type == WEB:
            lines += [
                f"    ports: [{_render_port(port, current)}]",
                f'    healthcheck: {{test: [TCP, "{port}"], interval: 2s, start_period: 60s}}',
            ]
        if current and (verify := render_verify_key(current)):
            lines += [f"    x-verify: {verify}"]
        if (cron := schedules.get(process_type)) or process_type == RELEASE:
            schedule = f", x-schedule: {_format_yaml({'cron': cron, 'time_zone': 'UTC'})}" if cron else ""
            lines += [f"    deploy: {{mode: replicated-job, restart_policy: {{condition: none}}{schedule}}}"]
            continue
        keys = render_scaling_keys(current)
        if process_type == WEB and current and (labels := _build_access_labels(without_domains(current), port)):
            keys["labels"] = _format_yaml(labels)
        canary = f", x-canary: {keys.pop('x-canary')}" if "x-canary" in keys else ""
        if "x-autoscale" not in keys:
            keys = {"replicas": str(replicas.get(process_type, 1)), **keys}
        keys["update_config"] = f"{{order: start-first, failure_action: rollback{canary}}}"
        lines += ["    deploy: {" + ", ".join(f"{key}: {value}" for key, value in keys.items()) + "}"]
    return "\n".join(lines) + "\n"
