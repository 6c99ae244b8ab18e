"""Finds the databases of a Python application, and the variables that point it to them."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Final

from swarmbus.features.applications.detection.needs.data_risks import is_remote_address
from swarmbus.features.applications.detection.needs.python_evaluator import Evaluator
from swarmbus.features.applications.detection.needs.python_program import OPTIONAL_SOURCE, SETTINGS_VARIABLE, Program
from swarmbus.features.applications.detection.needs.python_values import NONE, ROOT, Value, collect_reads, walk_values
from swarmbus.features.applications.detection.needs.variable_names import find_database_field, map_database_variables
from swarmbus.features.releases.interface.attachments import DatabaseKind, DatabaseNeed
from swarmbus.kit.model.workloads.app_variables import PYTHON_PACKAGES_DATE

_DRIVERS: Final = {
    DatabaseKind.POSTGRES: (
        "psycopg2", "psycopg2-binary", "psycopg2cffi", "psycopg", "psycopg-binary", "asyncpg", "pg8000",
        "django-heroku", "django-on-heroku",
    ),
    DatabaseKind.MYSQL: ("mysqlclient", "pymysql", "mysql-connector-python", "aiomysql", "asyncmy", "flask-mysqldb"),
    DatabaseKind.MONGODB: ("pymongo", "motor", "mongoengine", "beanie", "flask-pymongo", "flask-mongoengine"),
    DatabaseKind.REDIS: (
        "redis",
        "django-redis",
        "channels-redis",
        "aioredis",
        "flask-redis",
        "rq",
        "django-rq",
        "arq",
    ),
}  # fmt: skip  # several items per line
_SCHEMES: Final = {DatabaseKind.POSTGRES: "postgresql", DatabaseKind.MYSQL: "mysql"}
_TRIAL_FIELDS: Final = {
    "host": "trial-host",
    "port": "5432",
    "user": "trial-user",
    "password": "trial",
    "name": "trial",
}
_ADDRESS: Final = "://{user}:{password}@{host}:{port}/{name}"
_LIBPQ_VARIABLES: Final = {"PGHOST": "{host}", "PGPORT": "{port}", "PGUSER": "{user}", "PGPASSWORD": "{password}"}
"""The variables from which PostgreSQL's driver reads what the settings omit."""
_DJANGO_FIELDS: Final = {
    "HOST": "{host}",
    "PORT": "{port}",
    "USER": "{user}",
    "PASSWORD": "{password}",
    "NAME": "{name}",
}
_KEYWORD_FIELDS: Final = {**_DJANGO_FIELDS, "DBNAME": "{name}", "DATABASE": "{name}", "USERNAME": "{user}"}
_SELECTOR_NAME: Final = re.compile(r"(?:^|_)(?:DB|DATABASE|SQL|ENGINE)|POSTGRES|MYSQL|PG")
_SQLALCHEMY_CALL: Final = re.compile(r"(?:sqlalchemy|sqlmodel)\..*create_(async_)?engine")
_CONNECT_CALL: Final = re.compile(
    r"(?:psycopg\w*|asyncpg|pg8000|pymysql|MySQLdb|mysql|aiomysql)\.(?:.*\.)?(?:connect|create_pool|\w*ConnectionPool)"
    r"|databases\.Database|playhouse\.db_url\.connect|peewee\.(?:Postgresql|MySQL)Database|cs50\.SQL"
    r"|tortoise\..*(?:register_tortoise|RegisterTortoise|init)"
)
_CLIENTS: Final = {
    DatabaseKind.POSTGRES: re.compile(r"^(?:psycopg|asyncpg|pg8000|peewee\.Postgresql)| postgres\S*://"),
    DatabaseKind.MYSQL: re.compile(r"(?i)^(?:py|aio|peewee\.)?mysql| mysql\S*://"),
}
_REDIS_CALL: Final = re.compile(r"(?:aio)?redis\.(?:.*\.)?(?:\w*Redis|from_url|ConnectionPool)")
_SQLITE_CALL: Final = re.compile(r"(?:aio)?sqlite3?\.connect|peewee\.SqliteDatabase")
_FLASK_SQLALCHEMY_3_DATE: Final = "2022-10-04"
"""The day of the release that moved relative SQLite paths to the instance directory."""
_SQLITE_URL: Final = re.compile(r"sqlite(?:\+\w+)?:///?([^?]+)")
_ENGINES: Final = {kind: re.compile(rf"([\w.]+)\.(?:{each}(?:_psycopg2)?|postgis)") for kind, each in _SCHEMES.items()}
_CHOICES: Final = {kind: re.compile(rf"(?i)[\w.]{{0,100}}(?:{kind.value}|pg|psql|prod)\w*") for kind in DatabaseKind}


def find_main_database(program: Program, env: Mapping[str, str], run: Evaluator) -> DatabaseNeed | None:
    """Return the SQL database that variables can point the application to, preferring PostgreSQL."""
    engine = run.settings.get("DATABASES", NONE).get("default").get("ENGINE")
    for kind in _SCHEMES:
        # A build adds the PostgreSQL driver that a Django project doesn't list.
        is_named = kind is DatabaseKind.POSTGRES and _ENGINES[kind].fullmatch(engine.text)
        if source := _find_driver(program, kind) or (f"the engine {engine.text}" if is_named else ""):
            search = _map_django_variables if program.manage_script else _map_client_variables
            if (variables := search(program, env, kind)) is not None:
                # SQLite is better than a kind that can't be created, or than a driver that may not be installed.
                is_doubtful = kind is DatabaseKind.MYSQL or source.endswith(OPTIONAL_SOURCE)
                is_alternative = is_doubtful and bool(list_sqlite_files(program, run))
                return DatabaseNeed(kind, source, variables, is_optional=is_alternative or not variables)
    return None


def find_unmapped_database(program: Program, run: Evaluator) -> DatabaseNeed | None:
    """Return the SQL database that the code certainly connects to, even if no variable selects it."""
    if program.manage_script or list_sqlite_files(program, run):
        return None
    clients = [f"{name} {fields.get('URL', NONE).text}" for name, fields in _list_addresses(run)]
    for kind, pattern in _CLIENTS.items():
        if (source := _find_driver(program, kind)) and any(map(pattern.search, clients)):
            return DatabaseNeed(kind, source)
    return None


def has_remote_database(run: Evaluator) -> bool:
    """Return whether an evaluation connects to a SQL database on another computer."""
    database = run.settings.get("DATABASES", NONE).get("default")
    clients = (fields.get(key, NONE) for _, fields in _list_addresses(run) for key in ("URL", "HOST"))
    urls = (each.find_argument(0, "default", "url") for each in run.calls if each.name.startswith("dj_database_url."))
    return any(is_remote_address(each.text) for each in (database.get("HOST"), *clients, *urls) if each is not None)


def build_trial_variables(need: DatabaseNeed) -> dict[str, str]:
    """Return values like those that the application gets once the database is attached."""
    return {name: _fill(template, need.kind) for name, template in need.variables.items()}


def receives_address(database: Value) -> bool:
    """Return whether Django's settings have the trial's address. The driver takes a missing part from ``PG*``."""
    parts = ((database.get(key), template.format_map(_TRIAL_FIELDS)) for key, template in _DJANGO_FIELDS.items())
    return all(
        not value.is_known or not value.data or (value.reads and str(value.data) == wanted) for value, wanted in parts
    )


def _fill(template: str, kind: DatabaseKind) -> str:
    return template.replace("{url}", _SCHEMES.get(kind, kind.value) + _ADDRESS).format_map(_TRIAL_FIELDS)


def _find_driver(program: Program, kind: DatabaseKind) -> str:
    names = (each for each in _DRIVERS[kind] if each in program.packages)
    return next((f"{each} in {program.packages[each]}" for each in names), "")


def _evaluate_attached(program: Program, env: Mapping[str, str], kind: DatabaseKind) -> Evaluator:
    """Evaluate the application with a value for every variable that is named like a part of the database's address."""

    def supply(name: str) -> str | None:
        template = _map_variables(kind, [name]).get(name)
        return template and _fill(template, kind)

    return program.evaluate(env, supply, is_deep=not program.manage_script)


def _map_django_variables(program: Program, env: Mapping[str, str], kind: DatabaseKind) -> dict[str, str] | None:
    run = _evaluate_attached(program, env, kind)
    if any(re.fullmatch(r"django_(?:on_)?heroku\.settings", each.name) for each in run.calls):
        return {"DATABASE_URL": "{url}"}
    if "DATABASES" not in run.settings:
        return _map_names(run, kind)
    for selector in _list_selectors(run, env, kind):
        trial = _evaluate_attached(program, {**env, **selector}, kind) if selector else run
        database = trial.settings.get("DATABASES", NONE).get("default")
        variables = _map_fields({key: database.get(key) for key in _DJANGO_FIELDS})
        host = database.get("HOST")
        if kind is DatabaseKind.POSTGRES and "PGDATABASE" in variables and host.is_known and not host.data:
            variables = _LIBPQ_VARIABLES | variables
        if _has_engine(database, kind) and {"{url}", "{host}"} & set(variables.values()):
            variables = _add_conditions(program, {**env, **selector}, trial, kind, variables)
            return variables | {name: "{url}" if "://" in text else text for name, text in selector.items()}
        if not program.modules.has_spare_steps:
            break
    return None


def _has_engine(database: Value, kind: DatabaseKind) -> bool:
    """Return whether Django's settings select this kind of database. An engine that comes from a URL is assumed to."""
    engine = database.get("ENGINE")
    if not engine.is_known:
        return engine.reads <= database.get("HOST").reads
    found = _ENGINES[kind].fullmatch(engine.text)
    return found is not None and found[1].count("django.db") < 2


def _list_selectors(run: Evaluator, env: Mapping[str, str], kind: DatabaseKind) -> Iterator[dict[str, str]]:
    """Yield the variables, such as ``DB=postgres``, that might select a kind of database. The first trial has none."""
    yield {}
    engine, scheme = run.settings["DATABASES"].get("default").get("ENGINE"), _SCHEMES[kind]
    for name, read in run.environment.reads.items():
        if name in env or name == SETTINGS_VARIABLE or find_database_field(name):
            continue
        choices = [each for each in read.literals if _CHOICES[kind].fullmatch(each)]
        if name in engine.reads or (name in run.settings["DATABASES"].reads and not read.is_switch):
            choices += [scheme, f"django.db.backends.{scheme}", _fill("{url}", kind)]
        if read.is_switch and (_SELECTOR_NAME.search(name) or re.search(r"DYNO|HEROKU|RENDER$|PROD|DOCKER", name)):
            choices += ["False", "0"] if "SQLITE" in name else ["True", "true", "1"]
        yield from ({name: each} for each in choices)


def _map_fields(fields: Mapping[str, Value]) -> dict[str, str]:
    """Return the template of each variable that feeds these connection settings. A URL feeds several."""
    found = {}
    for name in sorted(collect_reads(fields.values())):
        fed = [key for key, each in fields.items() if name in each.reads]
        named = find_database_field(name)
        if len(fed) == 1 and len(fields[fed[0]].reads) == 1 and not (named and named.template == "{url}"):
            found[name] = _KEYWORD_FIELDS[fed[0]]
        elif named or (len(fed) > 1 and all(len(fields[each].reads) == 1 for each in fed)):
            found[name] = named.template if named else "{url}"
    return found


def _add_conditions(
    program: Program, env: Mapping[str, str], run: Evaluator, kind: DatabaseKind, variables: Mapping[str, str]
) -> dict[str, str]:
    """Add the other parts of the address that the application requires, or tests before it uses ``variables``."""
    reads = run.environment.reads
    named = _map_variables(kind, reads)
    found = {**{name: each for name, each in named.items() if reads[name].is_required}, **variables}
    tested = {name: each for name, each in named.items() if reads[name].is_switch and name not in found}
    if tested and program.manage_script:
        trial = program.evaluate({**env, **{name: _fill(each, kind) for name, each in found.items()}})
        if not collect_reads([trial.settings.get("DATABASES", NONE)]) >= variables.keys():
            found |= tested
    return found


def _list_addresses(run: Evaluator) -> Iterator[tuple[str, Mapping[str, Value]]]:
    """Yield each client's name, and its connection settings. The key ``URL`` has a complete address."""
    for key in ("SQLALCHEMY_DATABASE_URI", "SQLALCHEMY_ENGINES"):
        if key in run.settings:
            yield "sqlalchemy.create_engine", {"URL": run.settings[key]}
    for call in run.calls:
        if _SQLALCHEMY_CALL.fullmatch(call.name) or _CONNECT_CALL.fullmatch(call.name):
            fields = {key.upper(): each for key, each in call.keywords.items() if key.upper() in _KEYWORD_FIELDS}
            position = 2 if "psycopg2.pool" in call.name else -1 if "tortoise." in call.name else 0
            url = call.find_argument(position, "url", "dsn", "conninfo", "db_url", "config")
            yield call.name, fields if "HOST" in fields or url is None else {"URL": url}


def _map_client_variables(program: Program, env: Mapping[str, str], kind: DatabaseKind) -> dict[str, str] | None:
    run = _evaluate_attached(program, env, kind)
    clients = list(_list_addresses(run))
    given = [each for _, fields in clients for each in fields.values()]
    if given and all(each.is_known for each in given) and not collect_reads(given):
        return None
    client, fields = next((each for each in clients if collect_reads(each[1].values())), ("", {}))
    if (url := fields.get("URL")) is None:
        variables = _map_fields(fields) or _map_names(run, kind)
    else:
        names = collect_reads([url])
        variables = _map_variables(kind, sorted(names))
        if (
            not variables
            and len(names) == 1
            and (not url.text or "://" in run.environment.reads[min(names)].default.text)
        ):
            variables = {min(names): "{url}"}
        elif url.text.startswith("sqlite"):
            return None
    variables = _add_conditions(program, env, run, kind, variables)
    if url and f"@{_TRIAL_FIELDS['host']}/" in url.text and "{port}" not in variables.values():
        # The URL has no port, but a native process doesn't reach its database on the default one.
        variables |= {name: "{host}:{port}" for name in url.reads if variables.get(name) == "{host}"}
    # An application that inserts the driver's name itself gets the plain URL.
    if url and "+" in url.text.partition("://")[0]:
        return variables
    client = client or next((name for name, _ in clients), "")
    has_async_url = any("ASYNC" in name for name in variables)
    for name in [name for name, each in variables.items() if each == "{url}"]:
        own = f"sqlalchemy.create_{'async_' * ('ASYNC' in name)}engine" if has_async_url else client
        if (scheme := _choose_scheme(program, kind, own)) != _SCHEMES[kind]:
            variables[name] = scheme + _ADDRESS
    return variables


def _choose_scheme(program: Program, kind: DatabaseKind, client: str) -> str:
    """Return the URL scheme that selects an installed driver. SQLAlchemy's default for PostgreSQL is psycopg2."""
    packages, scheme = program.packages, _SCHEMES[kind]
    if "tortoise" in client or (not client and "tortoise-orm" in packages):
        return "postgres" if kind is DatabaseKind.POSTGRES else scheme
    if not (
        _SQLALCHEMY_CALL.fullmatch(client)
        if client
        else packages.keys() & {"sqlalchemy", "sqlmodel", "flask-sqlalchemy"}
    ):
        return scheme
    is_async = "async" in client if client else "asyncpg" in packages
    if not is_async and any(each.startswith(("psycopg2", "mysqlclient")) for each in packages):
        return scheme
    drivers = ("asyncpg", "psycopg", "aiomysql", "asyncmy") if is_async else ("psycopg", "pg8000", "pymysql")
    return next((f"{scheme}+{each}" for each in drivers if each in packages and each in _DRIVERS[kind]), scheme)


def _map_variables(kind: DatabaseKind, names: Iterable[str]) -> dict[str, str]:
    """Return the templates for the names, ignoring the part that distinguishes the URLs of SQLAlchemy's drivers."""
    plain = {name: re.sub(r"A?SYNC_|_A?SYNC$", "", name) for name in names}
    templates = map_database_variables(kind, plain.values())
    return {name: templates[each] for name, each in plain.items() if each in templates}


def _map_names(run: Evaluator, kind: DatabaseKind) -> dict[str, str]:
    return _map_variables(kind, run.environment.reads)


def find_mongodb(program: Program, run: Evaluator) -> DatabaseNeed | None:
    if not (source := _find_driver(program, DatabaseKind.MONGODB)):
        return None
    return DatabaseNeed(DatabaseKind.MONGODB, source, _map_names(run, DatabaseKind.MONGODB))


def find_redis(program: Program, env: Mapping[str, str], run: Evaluator) -> DatabaseNeed | None:
    """Return the need for Redis, which is optional unless the application uses it even without any variable."""
    if not (source := _find_driver(program, DatabaseKind.REDIS)):
        return None
    trial = _evaluate_attached(program, env, DatabaseKind.REDIS)
    reads = run.environment.reads | trial.environment.reads
    variables = _map_names(trial, DatabaseKind.REDIS) | {
        name: "{url}"
        for name, read in reads.items()
        if read.default.text.startswith(("redis://", "rediss://"))
        or (not read.default.text and re.search(r"(?:CACHE|REDIS\w*)_(?:URL|LOCATION)$|RESULT_BACKEND$", name))
        if "TEST" not in name and "TLS" not in name
    }
    variables = {name: each for name, each in variables.items() if not reads[name].default.text.startswith("amqp")}
    settings = [each for name, each in run.settings.items() if not str(name).startswith("REDIS")]
    is_used = (
        any(reads[name].is_required for name in variables)
        or any(_REDIS_CALL.fullmatch(each.name) for each in run.calls)
        or any(
            re.search(r"^rediss?://|Redis(?:Cache|Channel)", each.text) for x in settings for each in walk_values([x])
        )
    )
    if not {"{url}", "{password}"} & set(variables.values()):
        # The server requires a password. If the application builds a URL, the host's variable can contain it.
        if any("host" in each.keywords for each in trial.calls if _REDIS_CALL.fullmatch(each.name)):
            is_used = False
        else:
            variables = {name: each.replace("{host}", ":{password}@{host}") for name, each in variables.items()}
    return DatabaseNeed(DatabaseKind.REDIS, source, variables, is_optional=not (is_used and variables))


def list_sqlite_files(program: Program, run: Evaluator) -> tuple[str, ...]:
    """Return the SQLite files inside the application's directory that an evaluation opens."""
    root, databases = ROOT / program.modules.root, run.settings.get("DATABASES", NONE).data
    paths = [
        (root, each.get("NAME").text)
        for each in (databases.values() if isinstance(databases, dict) else ())
        if re.search(r"sqlite|spatialite", each.get("ENGINE").text)
    ]
    is_old = re.search(r"(?i)flask.sqlalchemy *[=~]= *[012]\.", program.modules.read("requirements.txt")) or (
        "" < (run.environment.lookup(PYTHON_PACKAGES_DATE) or "") < _FLASK_SQLALCHEMY_3_DATE
    )
    flask_root = ROOT / posixpath.dirname(next((x.file for x in run.calls if x.name == "flask.Flask"), ""))
    for _, fields in _list_addresses(run):
        url = fields.get("URL", NONE)
        if found := _SQLITE_URL.match(url.text):
            is_flask = url is run.settings.get("SQLALCHEMY_DATABASE_URI")
            paths.append(((flask_root if is_old else root / "instance") if is_flask else root, found[1]))
    opened = (each.find_argument(0, "database") for each in run.calls if _SQLITE_CALL.fullmatch(each.name))
    # A file that a Django project opens directly is bundled data, such as a search index.
    paths += [(root, each.text) for each in opened if each is not None and not program.manage_script]
    absolute = (
        posixpath.normpath(parent / re.sub("^/+", "/", path))
        for parent, path in paths
        if re.fullmatch(r"[\w ./-]+", path)
    )
    return tuple(dict.fromkeys(each.removeprefix(f"{ROOT}/") for each in absolute if each.startswith(f"{ROOT}/")))
