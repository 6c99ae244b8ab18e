"""Reads a Render Blueprint, which is named ``render.yaml``.

A Blueprint can describe several applications. Its main service is the first web service, and the application consists
of that service and of the workers and cron jobs in the same directory. Every other service is reported.
"""

from __future__ import annotations

import os
import posixpath
import re
import shlex
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

import yaml

from swarmbus.features.applications.detection.go import GO_MOD
from swarmbus.features.applications.detection.manifests.commands import (
    convert_command,
    join_statements,
    split_build_command,
    with_assigned_port,
)
from swarmbus.features.applications.detection.manifests.fields import (
    IN_STACK_FILE,
    REPLICAS_MAX,
    IgnoredSettings,
    check_size,
    format_run_remedy,
    get_number,
    get_table,
    get_text,
    list_tables,
)
from swarmbus.features.applications.detection.manifests.model import (
    AppManifest,
    DeclaredProcess,
    DeclaredVariable,
    SecretFormat,
)
from swarmbus.features.applications.detection.manifests.render_variables import (
    ADDRESS_VARIABLES,
    RENDER_YAML,
    DatabaseKey,
    RenderVariables,
    Table,
    make_paths_relative,
)
from swarmbus.features.applications.detection.needs.model import VariableNeed, VariableRole
from swarmbus.features.applications.detection.node import PACKAGE_JSON
from swarmbus.features.applications.detection.python import DEPENDENCY_FILES
from swarmbus.features.applications.detection.source_tree import find_source_files, read_optional_text
from swarmbus.features.applications.detection.static_site import format_serve_command
from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.model.syntax.cron import parse_cron
from swarmbus.releases.core.database_needs import DatabaseKind, DatabaseNeed
from swarmbus.spec.text_files import read_user_file

_SERVICES_MAX: Final = 30
_NATIVE_RUNTIMES: Final = frozenset({"python", "python3", "node", "go", "static", ""})
_TOP_KEYS: Final = frozenset({
    "services", "databases", "envVarGroups", "projects", "ungrouped",
    "version", "previews", "previewsEnabled", "previewsExpireAfterDays",
})  # fmt: skip  # several items per line
_SERVICE_KEYS: Final = frozenset({
    "type", "name", "runtime", "env", "rootDir", "envVars", "buildCommand", "startCommand", "preDeployCommand", "disk",
    "numInstances", "schedule", "staticPublishPath", "routes", "healthCheckPath", "initialDeployHook",
    "dockerfilePath", "dockerContext", "plan", "region", "repo", "branch", "autoDeploy", "autoDeployTrigger",
    "buildFilter", "previews", "previewPlan", "pullRequestPreviewsEnabled", "renderSubdomainPolicy",
})  # fmt: skip  # several items per line
_DATABASE_KEYS: Final = frozenset({
    "type", "name", "postgresMajorVersion", "databaseName", "user", "plan", "region", "ipAllowList", "diskSizeGB",
    "previewPlan", "previewDiskSizeGB", "storageAutoscalingEnabled", "maxmemoryPolicy",
})  # fmt: skip  # several items per line
_REMEDIES: Final = {
    "scaling": f"use deploy.x-autoscale {IN_STACK_FILE}",
    **dict.fromkeys(("domains", "domain"), "use `swarmctl app domain add HOST`"),
    "ipAllowList": f"the site accepts every client until you use x-ingress with allow {IN_STACK_FILE}",
    "maxShutdownDelaySeconds": f"use stop_grace_period {IN_STACK_FILE}",
    "dockerCommand": f"use command {IN_STACK_FILE}",
    "registryCredential": "run `docker login` on this computer",
    "headers": "set the headers in a proxy in front of the site",
}
_DATABASE_REMEDIES: Final = dict.fromkeys(
    ("highAvailability", "readReplicas", "persistenceMode", "connectionPool"),
    "`swarmctl db update --help` lists the settings of a database",
)


def read_render_yaml(directory: Path) -> AppManifest:
    """Return a directory's ``render.yaml``. Raises InvalidArgument."""
    data, ignored = _load(directory), IgnoredSettings(RENDER_YAML)
    ignored.add_others(data, {*_TOP_KEYS, *(key for key in data if key.startswith(("x-", ".")))}, {})
    # Of a project's environments, such as production and staging, only one is deployed.
    scopes = [data, get_table(data.get("ungrouped")), *_choose_environments(data, ignored)]

    def collect(key: str) -> list[Table]:
        return [_with_merged_keys(each) for scope in scopes for each in list_tables(scope.get(key))][:_SERVICES_MAX]

    stores = [each for each in collect("services") if get_text(each.get("type")) in {"redis", "keyvalue"}]
    databases = {(DatabaseKind.POSTGRES, get_text(each.get("name"))): each for each in collect("databases")}
    databases |= {(DatabaseKind.REDIS, get_text(each.get("name"))): each for each in stores}
    programs = [each for each in collect("services") if get_text(each.get("type")) not in {"redis", "keyvalue"}]
    programs = [_with_implied_root(directory, each) for each in programs]
    if not (services := _choose_services(directory, programs, ignored)):
        return AppManifest(warnings=ignored.warnings, file=RENDER_YAML)
    main = next(iter(services.values()))
    root = _find_root(directory, main) if _is_native(main) else "."
    variables = RenderVariables(collect("envVarGroups"), [*databases], main, root, ignored)
    processes = {}
    for name, service in services.items():
        own = variables.add_service(service)
        if line := _read_start_line(name, service, root):
            processes[name] = DeclaredProcess(line, _read_schedule(service), own)
        _report_service_settings(service, ignored, is_main=service is main)
    build, release = _read_build_and_release(directory, root, main, ignored)
    counts = {name: get_number(each.get("numInstances")) for name, each in services.items()}
    disks = (get_text(get_table(each.get("disk")).get("mountPath")) for each in services.values())
    needs = {each.name: each for each in _list_address_needs(directory / root, main)} | variables.needs
    return AppManifest(
        variables=tuple(({"RENDER": DeclaredVariable("RENDER", "true")} | variables.declared).values()),
        databases=tuple(_list_databases(databases, variables, ignored)),
        needs=tuple(each for name, each in needs.items() if name not in variables.declared),
        persistent_paths=tuple(make_paths_relative(each, root).removeprefix("./") for each in disks if each),
        file=RENDER_YAML,
        secret_format=SecretFormat.BASE64,
        processes=processes if next(iter(services)) in processes else {},
        release=release,
        build=build,
        root=root,
        replicas={name: min(count, REPLICAS_MAX) for name, count in counts.items() if count},
        is_for_image=not _is_native(main),
        warnings=ignored.warnings,
    )


def _load(directory: Path) -> Table:
    text = read_user_file(directory / RENDER_YAML, RENDER_YAML)
    check_size(RENDER_YAML, len(text))
    try:
        # This loader reads each scalar as text, so a version such as 3.10 isn't a number.
        data = get_table(yaml.BaseLoader(text).get_single_data())
    except (yaml.YAMLError, RecursionError) as error:
        mark = getattr(error, "problem_mark", None)
        raise InvalidArgument.at(RENDER_YAML + (f":{mark.line + 1}" if mark else ""), "is not valid YAML") from None
    if not data:
        raise InvalidArgument.at(RENDER_YAML, "has no settings")
    return data


def _with_merged_keys(table: Table) -> Table:
    merged = {**each for each in reversed(list_tables(table.get("<<")))}
    return {key: value for key, value in {**merged, **table}.items() if key != "<<"}


def _choose_environments(data: Table, ignored: IgnoredSettings) -> Iterator[Table]:
    for project in list_tables(data.get("projects"))[:_SERVICES_MAX]:
        environments = list_tables(project.get("environments"))
        environments.sort(key=lambda each: not get_text(each.get("name")).lower().startswith("prod"))
        yield from environments[:1]
        for each in environments[1:]:
            ignored.add(
                f"the environment {get_text(each.get('name'))}", "use `swarmctl deploy --name` for a second copy"
            )


def _get_runtime(service: Table) -> str:
    return (
        "static" if service.get("type") == "static" else get_text(service.get("runtime") or service.get("env")).lower()
    )


def _is_native(service: Table) -> bool:
    return _get_runtime(service) in _NATIVE_RUNTIMES


def _find_root(directory: Path, service: Table) -> str:
    """Return a service's subdirectory. If that doesn't exist, the file is usually in the subdirectory itself."""
    root = posixpath.normpath(get_text(service.get("rootDir")).strip("/") or ".")
    with suppress(OSError, ValueError):
        if (directory / root).is_dir() and (directory / root).resolve().is_relative_to(directory.resolve()):
            return root
    return "."


def _with_implied_root(directory: Path, service: Table) -> Table:
    """Return a service with a ``rootDir`` if it starts with ``cd``, and its dependencies are only in that directory."""
    prefix = re.match(r"cd +(?:\./)?([\w-]+(?:/[\w-]+)*)/? *(?:&&|;|\n)\s*", get_text(service.get("startCommand")))
    if prefix is None or _find_root(directory, service) != ".":
        return service
    names = {"node": (PACKAGE_JSON,), "go": (GO_MOD,)}.get(_get_runtime(service), DEPENDENCY_FILES)
    is_in_root, is_inside = (any(os.path.exists(directory / x / name) for name in names) for x in (".", prefix[1]))
    if is_in_root or not is_inside:
        return service
    # The commands now start in that directory.
    pattern = rf"\bcd +(?:\./)?{prefix[1]}/? *(?:&&|;|\n)\s*|(?<!\S)(?:\./)?{prefix[1]}/(?=\S)"
    keys = ("startCommand", "buildCommand", "preDeployCommand")
    return {**service, "rootDir": prefix[1], **{key: re.sub(pattern, "", get_text(service.get(key))) for key in keys}}


def _choose_services(directory: Path, services: Sequence[Table], ignored: IgnoredSettings) -> dict[str, Table]:
    """Return the services that are deployed by process name, starting with the main one."""
    chosen: dict[str, Table] = {}
    order = {"web": 0, "static": 0, "worker": 1, "cron": 2}
    for service in sorted(services, key=lambda x: (order.get(get_text(x.get("type")), 3), _get_runtime(x) == "static")):
        kind, root, main = (
            get_text(service.get("type")),
            _find_root(directory, service),
            next(iter(chosen.values()), {}),
        )
        title = f"the service {get_text(service.get('name'))}"
        is_site = kind in {"web", "static"}
        is_elsewhere = root != (_find_root(directory, main) if main else root if _is_native(service) else ".")
        if is_elsewhere:
            ignored.add(title, f"deploy it as its own application with `cd {shlex.quote(root)} && swarmctl deploy`")
        elif kind not in order or _get_runtime(service) == "image" or (main and is_site):
            ignored.add(title, f"add it {IN_STACK_FILE}")
        elif kind == "cron" and not _read_schedule(service):
            ignored.reject(title, "its schedule is not a cron expression")
        elif main and not all(_is_native(each) and each.get("startCommand") for each in (main, service)):
            line = get_text(service.get("dockerCommand") or service.get("startCommand")) or "COMMAND"
            ignored.add(title, f"add it {IN_STACK_FILE}, with the command `{line}`")
        else:
            name = re.sub(r"[^a-z0-9]+", "-", get_text(service.get("name")).lower())[:24].strip("-")
            is_usable = name and name not in {"web", "release", "build", *chosen}
            chosen["web" if is_site else name if is_usable else f"{kind}-{len(chosen)}"] = service
    return chosen


def _read_schedule(service: Table) -> str:
    """Return the schedule of a cron job, or an empty string if the service has no valid one."""
    with suppress(InvalidArgument, ValueError):
        parse_cron(schedule := get_text(service.get("schedule")))
        return schedule if service.get("type") == "cron" else ""
    return ""


def _is_single_page_route(route: Table) -> bool:
    return (route.get("type"), route.get("source"), route.get("destination")) == ("rewrite", "/*", "/index.html")


def _read_start_line(name: str, service: Table, root: str) -> str:
    if _get_runtime(service) == "static":
        path = posixpath.normpath(get_text(service.get("staticPublishPath")).strip("/") or ".").removeprefix(f"{root}/")
        is_single_page = any(map(_is_single_page_route, list_tables(service.get("routes"))))
        is_usable = service.get("staticPublishPath") and path.isprintable() and not path.startswith("..")
        return format_serve_command(path, is_single_page=is_single_page) if is_usable else ""
    line = _read_command(service, "startCommand", root) if _is_native(service) else ""
    return with_assigned_port(line) if name == "web" else line


def _read_command(service: Table, key: str, root: str) -> str:
    return convert_command(make_paths_relative(get_text(service.get(key)), root))


def _read_build_and_release(directory: Path, root: str, main: Table, ignored: IgnoredSettings) -> tuple[str, str]:
    text = make_paths_relative(get_text(main.get("buildCommand")), root) if _is_native(main) else ""
    parts = split_build_command(directory / root, text)
    for statement in parts.skipped:
        remedy = "list its packages in the application's dependency file, or install system packages on the nodes"
        ignored.add(f"`{statement}` in the build command", remedy)
    for line in parts.destructive:
        ignored.add(f"`{line}` in the build command", f"it can delete or overwrite data; {format_run_remedy(line)}")
    lines = dict.fromkeys(filter(None, (parts.release, _read_command(main, "preDeployCommand", root))))
    # The first line may change the directory.
    return parts.build, join_statements([f"( {x} )" if len(lines) > 1 and "cd " in x else x for x in lines])


def _report_service_settings(service: Table, ignored: IgnoredSettings, *, is_main: bool) -> None:
    ignored.add_others(service, _SERVICE_KEYS, _REMEDIES)
    if (path := get_text(service.get("healthCheckPath"))).startswith("/") and path != "/":
        ignored.add("healthCheckPath", f"use `swarmctl deploy --check-path {shlex.quote(path)}`")
    if line := convert_command(get_text(service.get("initialDeployHook"))):
        ignored.add("initialDeployHook", format_run_remedy(line))
    if not all(map(_is_single_page_route, list_tables(service.get("routes")))):
        ignored.add("routes", "add the redirects and rewrites to a proxy in front of the site")
    if not is_main and (line := convert_command(get_text(service.get("preDeployCommand")))):
        ignored.add(f"the preDeployCommand of {get_text(service.get('name'))}", "add it to that of the first service")
    for key, default, replacement in (
        ("dockerfilePath", "Dockerfile", "dockerfile"),
        ("dockerContext", ".", "context"),
    ):
        if posixpath.normpath(get_text(service.get(key)) or default) != default:
            ignored.add(key, f"use build.{replacement} {IN_STACK_FILE}")


def _list_address_needs(directory: Path, main: Table) -> Iterator[VariableNeed]:
    """Yield the variables in which Render provides the site's address, if the application reads them."""
    if main.get("type") != "web":
        return
    files = find_source_files(directory, (".py", ".js", ".mjs", ".cjs", ".ts", ".go", ".sh"))
    read = {*re.findall(r"RENDER_EXTERNAL_\w+", read_optional_text(directory / file)) for file in files}
    for name in sorted(read & ADDRESS_VARIABLES.keys()):
        yield VariableNeed(name, VariableRole.HOST, RENDER_YAML, ADDRESS_VARIABLES[name])


def _list_databases(
    databases: dict[DatabaseKey, Table], variables: RenderVariables, ignored: IgnoredSettings
) -> Iterator[DatabaseNeed]:
    for (kind, name), settings in databases.items():
        if not (templates := variables.templates[kind, name]):
            ignored.add(f"the database {name}", "no deployed service refers to it, so use `swarmctl db create` for it")
            continue
        ignored.add_others(settings, _DATABASE_KEYS, _DATABASE_REMEDIES)
        label = re.sub(r"[^a-z0-9]+", "-", name.lower())[:24].strip("-")
        version = get_number(settings.get("postgresMajorVersion")) or 0
        need = DatabaseNeed(kind, f"{label} in {RENDER_YAML}", templates, name=label, major_version=version)
        policy = {"maxmemory-policy": get_text(settings.get("maxmemoryPolicy")) or "allkeys-lru"}  # Render's default
        yield need._replace(settings=policy) if kind is DatabaseKind.REDIS else need
