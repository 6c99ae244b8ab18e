"""Finds what a Node.js application needs besides its code."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Iterator, Mapping
from itertools import islice
from pathlib import Path
from typing import Final, NamedTuple

from swarmbus.features.applications.detection.command_tokens import list_command_tokens
from swarmbus.features.applications.detection.go import GO_MOD
from swarmbus.features.applications.detection.needs.compose_hints import list_compose_databases
from swarmbus.features.applications.detection.needs.data_paths import list_absolute_databases, list_node_stores
from swarmbus.features.applications.detection.needs.data_risks import list_remote_kinds
from swarmbus.features.applications.detection.needs.example_variables import list_example_variables
from swarmbus.features.applications.detection.needs.javascript_variables import find_variable_reads, remove_unused_text
from swarmbus.features.applications.detection.needs.model import AppNeeds, VariableNeed, VariableRole
from swarmbus.features.applications.detection.needs.node_migrations import find_node_migration
from swarmbus.features.applications.detection.needs.source_text import read_server_files, read_source_text
from swarmbus.features.applications.detection.needs.sqlite_paths import (
    PATH_VARIABLE,
    list_sqlite_files,
    normalize_sqlite_paths,
)
from swarmbus.features.applications.detection.needs.variable_reads import (
    Driver,
    Usage,
    VariableRead,
    choose_databases,
    list_required_variables,
    merge_reads,
)
from swarmbus.features.applications.detection.node import PACKAGE_JSON, NodePackage, mentions_node, read_node_package
from swarmbus.features.applications.detection.python import DEPENDENCY_FILES
from swarmbus.features.applications.detection.static_site import is_static_site
from swarmbus.features.releases.interface.attachments import DatabaseKind
from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.model.workloads.app_variables import FIXED_PORT, LISTEN_ON_ALL

_SQLITE_FILE: Final = "production.db"
"""The file that is proposed if an application takes the path from a variable, and has no default."""
_SUFFIXES: Final = (".js", ".mjs", ".cjs", ".ts", ".mts", ".tsx", "config.json", "database.json", "www")
_RELEVANT_TERMS: Final = (
    "env",
    "Env",
    "onfig",
    "sqlite",
    ".db",
    "host",
    "postgres",
    "Joi",
    "igrat",
    "dialect",
    "secret",
    ".listen(",
    "multer",
    "lowdb",
    "nedb",
    "'pg'",
    '"pg"',
    "mysql",
    "mongo",
    "redis",
)
_DRIVERS: Final = {
    DatabaseKind.POSTGRES: (
        "pg",
        "postgres",
        "pg-promise",
        "slonik",
        "@mikro-orm/postgresql",
        "@payloadcms/db-postgres",
    ),
    DatabaseKind.REDIS: (
        "redis",
        "ioredis",
        "bull",
        "bullmq",
        "bee-queue",
        "@keyv/redis",
        "@adonisjs/redis",
        "@fastify/redis",
    ),
    DatabaseKind.MYSQL: ("mysql2", "mysql", "mariadb", "@mikro-orm/mysql", "@fastify/mysql"),
    DatabaseKind.MONGODB: ("mongoose", "mongodb", "@mikro-orm/mongodb", "@payloadcms/db-mongodb", "@fastify/mongodb"),
}
_DIALECTS: Final = {
    DatabaseKind.POSTGRES: "pg|postgres|postgresql|pg-promise",
    DatabaseKind.REDIS: "redis",
    DatabaseKind.MYSQL: "mysql2?|mariadb",
    DatabaseKind.MONGODB: "mongodb|mongoose",
}
_SQLITE_DRIVERS: Final = (
    "sqlite3",
    "better-sqlite3",
    "@libsql/client",
    "libsql",
    "connect-sqlite3",
    "@mikro-orm/sqlite",
)
_FIXED_ADDRESS: Final = re.compile(
    r"""["'`]postgres(?:ql)?://|\bhost["']?: *["'][^{}]{0,300}\bdatabase\b|\bdatabase\b[^{}]{0,300}\bhost["']?: *["']"""
)
_FIXED_SECRET: Final = re.compile(r"""[sS]ession\(\s*\{[^;]{0,500}?\bsecret: *(["'])[^"'\n]{1,200}\1\s*[,}]""")
_LOADED_EXAMPLE: Final = re.compile(r"""(?:loadEnvFile\(|\bpath: *)["'](?:\./)?\.env\.example["']""")
"""Matches code that takes its defaults from the example file."""
_PRISMA_SCHEMAS: Final = ("prisma/*.prisma", "prisma/schema/*.prisma", "*.prisma", "src/*/*.prisma", "db/*.prisma")
_SCHEMA_FILES_MAX: Final = 50
_ARGUMENT_WORDS_MAX: Final = 6
_LOOPBACK: Final = re.compile(r"""(?<!\|\| )(?<!\?\? )["'](?:localhost|127\.0\.0\.1|::1)["']""")
_PORT_READ: Final = re.compile(r"""\benv\.PORT\b|["']PORT["']|\bPORT\b[^;\n]{0,200}\benv\b""")
_OTHER_SERVER: Final = re.compile(r"(?i)\b(?:start\w{0,20}|run|bind|serve|server)\([^;()]{0,200}(?<![a-z])port\b")
"""Matches a call other than ``listen`` that starts a server."""


class _Listener(NamedTuple):
    path: str
    port: str
    """A number, or the first word of the expression."""
    names_loopback: bool
    has_local_default: bool


class _PrismaSchema(NamedTuple):
    path: str
    provider: str
    datasource: str
    """The settings in the ``datasource`` block."""

    @property
    def variables(self) -> list[str]:
        return re.findall(r'\b(?:url|directUrl) *= *env\("(\w+)"\)', self.datasource)


def detect_node_needs(directory: Path, processes: Mapping[str, str], env: Mapping[str, str]) -> AppNeeds:
    """Return the needs of a Node.js application, which are empty for any other application."""
    member = re.match(r"cd (\w[\w/@-]*) && ", processes.get("web", ""))
    if not member or not (directory / member[1] / PACKAGE_JSON).is_file():
        return _detect_package_needs(directory, processes, env)
    needs = _detect_package_needs(directory / member[1], processes, env)
    return needs._replace(
        migration=needs.migration and needs.migration._replace(command=member[0] + needs.migration.command),
        sqlite_files=tuple(posixpath.join(member[1], each) for each in needs.sqlite_files),
        data_paths=(),
    )


def _detect_package_needs(directory: Path, processes: Mapping[str, str], env: Mapping[str, str]) -> AppNeeds:
    try:
        package = read_node_package(directory)
    except InvalidArgument:  # The build reports an invalid file.
        return AppNeeds()
    if package is None or not _runs_node(directory, package, processes):
        return AppNeeds()
    sources = {
        path: remove_unused_text(text)
        for path, text in read_server_files(directory, _SUFFIXES)
        if any(term in text for term in _RELEVANT_TERMS) and not text.startswith(("'use client'", '"use client"'))
    }
    schema = _read_prisma_schema(directory)
    reads = merge_reads(
        (
            *(read for path, text in sources.items() for read in find_variable_reads(path, text)),
            *(VariableRead(name, schema.path, Usage.REQUIRED, template="{url}") for name in schema.variables),
        )
    )
    code = "\n".join(sources.values())
    if _LOADED_EXAMPLE.search(code):
        listed = {each.name for each in list_example_variables(directory) if each.role is VariableRole.OTHER}
        reads |= {name: reads[name]._replace(usage=Usage.OPTIONAL) for name in listed & reads.keys()}
    drivers = _list_drivers(package, schema, code)
    databases = choose_databases(drivers, reads, list_compose_databases(directory), env)
    has_server = any(each.kind is not DatabaseKind.REDIS for each in databases)
    files, path_variables = _find_sqlite(package, schema, sources, reads, env, has_server=has_server)
    variables = (*list_required_variables(reads, databases), *_list_library_variables(package, reads), *path_variables)
    variables += tuple(_list_listener_variables(sources)) if "web" in processes else ()
    stores, warnings = list_node_stores(directory, sources)
    moved = [] if has_server or files else list(list_absolute_databases(reads, env))
    migration = None
    if "release" not in processes and (has_server or files or moved):
        migration = find_node_migration(directory, package, processes.values(), sources, schema.path)
    unique = tuple({each.name: each for each in variables}.values())
    remote = list_remote_kinds(databases, {name: read.default for name, read in reads.items()})
    secrets = _warn_about_session_secret(sources)
    return AppNeeds(databases, unique, migration, files, tuple(warnings), remote, (*moved, *stores), secrets)


def _list_listener_variables(sources: Mapping[str, str]) -> Iterator[VariableNeed]:
    """Yield the variables for a server with a fixed port or a loopback address, which is Fastify's default.

    A server that names a loopback address may be private, so a setup exposes it only if it must be the site.
    """
    listeners = [each for path, text in sources.items() for each in _list_listeners(path, text)]
    is_alone = len({x.port for x in listeners}) == 1 and not any(map(_OTHER_SERVER.search, sources.values()))
    is_site = is_alone and not any(map(_PORT_READ.search, sources.values()))
    if is_site and re.fullmatch(r"[1-9][0-9]{1,4}", listeners[0].port):
        yield VariableNeed(FIXED_PORT, VariableRole.PRODUCTION, listeners[0].path, listeners[0].port)
    local = [x for x in listeners if (x.names_loopback or x.has_local_default) and (is_site or not x.port.isdigit())]
    if local:
        is_named = any(each.names_loopback for each in local)
        warning = f"{LISTEN_ON_ALL} lets other computers reach the server that {local[0].path} limits to localhost"
        need = VariableNeed(LISTEN_ON_ALL, VariableRole.PRODUCTION, local[0].path, "1")
        yield need._replace(warning=warning, is_automatic=is_site) if is_named else need


def _list_listeners(path: str, text: str) -> Iterator[_Listener]:
    def resolve(name: str) -> str:
        pattern = rf"""(?m)\b(?:const|let|var) {name}(?:: \w+)? *= *(\d+|["'][\w.:]+["']) *(?:;|\r?$)"""
        return found[1] if (found := re.search(pattern, text)) else name

    calls = re.findall(r"\.listen\(\s*(\{?(?:[^;(){}]|\([^;()]{0,100}\)){1,300})", text)
    for call in calls[:_SCHEMA_FILES_MAX] if path.isprintable() else ():
        arguments = call.partition("=>")[0]
        port = re.search(r"\bport: *(\w+)", arguments) or re.search(r"(\w+)", arguments)
        values = " ".join((arguments, *map(resolve, re.findall(r"\w+", arguments)[:_ARGUMENT_WORDS_MAX])))
        has_default = "astify" in text and not re.search(r"host|\.\.\.|^[^{]*, *[\"']", arguments)
        has_default &= bool(re.match(r"\{|\d", arguments))
        yield _Listener(path, resolve(port[1]) if port else "", bool(_LOOPBACK.search(values)), has_default)


def _warn_about_session_secret(sources: Mapping[str, str]) -> tuple[str, ...]:
    paths = [path for path, text in sources.items() if path.isprintable() and _FIXED_SECRET.search(text)]
    return tuple(
        f"{path} has a fixed session secret, so anyone who can read the code can forge sessions; replace it with "
        "process.env.SESSION_SECRET, and deploy again"
        for path in paths[:1]
    )


def _runs_node(directory: Path, package: NodePackage, processes: Mapping[str, str]) -> bool:
    if processes and is_static_site(processes.values()):
        return False
    if not any((directory / name).exists() for name in (*DEPENDENCY_FILES, GO_MOD)):
        return True
    return mentions_node(list_command_tokens(directory, processes.values(), [package.scripts]), package)


def _read_prisma_schema(directory: Path) -> _PrismaSchema:
    for path in islice((each for pattern in _PRISMA_SCHEMAS for each in directory.glob(pattern)), _SCHEMA_FILES_MAX):
        block = re.search(r"datasource \w+ *\{([^}]{0,2000})", re.sub(r"(?m)^[ \t]*//.*", "", read_source_text(path)))
        if block and (provider := re.search(r'provider *= *"(\w+)"', block[1])) and str(path).isprintable():
            return _PrismaSchema(str(path.relative_to(directory)), provider[1], block[1])
    return _PrismaSchema("", "", "")


def _list_drivers(package: NodePackage, schema: _PrismaSchema, code: str) -> list[Driver]:
    drivers = []
    imported = set(re.findall(r"""(?:require\(|from) ?["']((?:@[\w-]+/)?[\w-]+)["'/]""", code))
    has_sqlite = "sqlite" in code or schema.provider == "sqlite" or any(map(package.depends_on, _SQLITE_DRIVERS))
    for kind, packages in _DRIVERS.items():
        if re.fullmatch(_DIALECTS[kind], schema.provider):
            drivers.append(Driver(kind, f"{schema.provider} in {schema.path}", schema.provider, is_configured=True))
        # Bundlers such as SvelteKit's include development dependencies in the server.
        installed = [
            e for e in packages if e in package.dependencies or (package.depends_on(e) and package.sveltekit_adapter)
        ]
        if installed and (not schema.provider or kind is DatabaseKind.REDIS):
            dialect = rf"""(?:dialect["']?:|client:|type:|require\(|from) ?["'](?:{_DIALECTS[kind]})["'/]"""
            is_configured = bool(re.search(dialect, code))
            is_imported = not imported.isdisjoint(installed)
            # An ORM passes its own defaults to the driver, and code that uses SQLite may never load the driver.
            is_direct = not any(map(package.depends_on, ("sequelize", "typeorm", "@mikro-orm/core", *_SQLITE_DRIVERS)))
            drivers.append(
                Driver(
                    kind,
                    f"{installed[0]} in {PACKAGE_JSON}",
                    _choose_selector(kind, installed[0], package, code),
                    reads_libpq_variables=kind is DatabaseKind.POSTGRES
                    and is_direct
                    and not _FIXED_ADDRESS.search(code),
                    # In node-postgres, the URL's parameter overrides the code's option.
                    verifies_tls=installed[0] in {"pg", "pg-promise"} and bool(re.search(r"\bssl[\"']?:", code)),
                    is_configured=is_configured,
                    is_certain=is_imported and not has_sqlite,
                )
            )
    return drivers


def _choose_selector(kind: DatabaseKind, driver: str, package: NodePackage, code: str) -> str:
    """Return the value of a variable such as ``DB_CLIENT``, preferably a spelling that the code mentions."""
    values = [driver, str(kind)] if package.depends_on("knex") else [str(kind)]
    if kind is DatabaseKind.POSTGRES and not any(map(package.depends_on, ("sequelize", "typeorm", "@strapi/strapi"))):
        values += ["postgresql", "pg"]
    mentioned = (each for each in values if re.search(rf"""(?<!require\()(?<!from )["']{re.escape(each)}["']""", code))
    return next(mentioned, values[0])


def _find_sqlite(
    package: NodePackage,
    schema: _PrismaSchema,
    sources: Mapping[str, str],
    reads: Mapping[str, VariableRead],
    env: Mapping[str, str],
    *,
    has_server: bool,
) -> tuple[tuple[str, ...], list[VariableNeed]]:
    """Return the SQLite files, and the variable that must name a file if the code doesn't."""
    is_prisma = schema.provider == "sqlite"
    if not (
        is_prisma
        or any(
            each in package.dependencies or (package.sveltekit_adapter and package.depends_on(each))
            for each in _SQLITE_DRIVERS
        )
        or any("node:sqlite" in text or "bun:sqlite" in text for text in sources.values())
    ):
        return (), []
    # Prisma resolves a URL in a schema against the schema's directory.
    parent = posixpath.dirname(schema.path) if is_prisma and "url" in schema.datasource else ""
    if literal := re.search(r'\burl *= *"file:([^"]+)"', schema.datasource):
        return normalize_sqlite_paths([posixpath.join(parent, literal[1])]), []
    files = () if parent else list_sqlite_files(sources, reads, env)
    names = schema.variables or [
        name
        for name, read in reads.items()
        if not read.default and (PATH_VARIABLE.fullmatch(name) or name == "DATABASE_URL")
    ]
    if files or has_server or not names:
        return files, []
    is_url = is_prisma or package.depends_on("@libsql/client")
    value = env.get(names[0], f"file:./{_SQLITE_FILE}" if is_url else _SQLITE_FILE)
    files = normalize_sqlite_paths([posixpath.join(parent, value.removeprefix("file:"))])
    source = reads[names[0]].source if names[0] in reads else schema.path
    return files, [] if names[0] in env else [VariableNeed(names[0], VariableRole.PRODUCTION, source, value)]


def _list_library_variables(package: NodePackage, reads: Mapping[str, VariableRead]) -> Iterator[VariableNeed]:
    """Yield the variables that libraries read themselves, and require in production."""

    def need(library: str, name: str, role: VariableRole, value: str = "") -> VariableNeed:
        return VariableNeed(name, role, f"{library} in {PACKAGE_JSON}", value)

    version = re.search(r"\d+|beta", package.dependencies.get("next-auth", ""))
    if version and version[0] in {"3", "4"}:
        yield need("next-auth", "NEXTAUTH_SECRET", VariableRole.SECRET)
        yield need("next-auth", "NEXTAUTH_URL", VariableRole.HOST, "{url}")
    elif version:
        if "NEXTAUTH_SECRET" not in reads:
            yield need("next-auth", "AUTH_SECRET", VariableRole.SECRET)
        yield need("next-auth", "AUTH_TRUST_HOST", VariableRole.PRODUCTION, "true")
    if package.depends_on("better-auth"):
        yield need("better-auth", "BETTER_AUTH_SECRET", VariableRole.SECRET)
        yield need("better-auth", "BETTER_AUTH_URL", VariableRole.HOST, "{url}")
    if package.depends_on("nuxt-auth-utils"):
        yield need("nuxt-auth-utils", "NUXT_SESSION_PASSWORD", VariableRole.SECRET)
    if package.depends_on("@adonisjs/core"):
        yield need("@adonisjs/core", "APP_KEY", VariableRole.SECRET)
    if package.sveltekit_adapter in {"auto", "node"}:
        yield need("@sveltejs/kit", "ORIGIN", VariableRole.HOST, "{url}")
