"""Tests the detection of what Node.js and Go applications need besides their code."""

from __future__ import annotations

import json
import time
from collections.abc import Mapping
from pathlib import Path

import pytest

from swarmbus.features.applications.detection.needs.detection import detect_needs
from swarmbus.features.applications.detection.needs.go import detect_go_needs
from swarmbus.features.applications.detection.needs.model import AppNeeds, Site, VariableRole
from swarmbus.features.applications.detection.needs.node import detect_node_needs
from swarmbus.features.applications.detection.node import detect_node_commands, read_node_package
from swarmbus.features.releases.core.database_needs import DatabaseKind
from swarmbus.kit.model.workloads.app_variables import LISTEN_ON_ALL
from tests.support.inputs.source_apps import write_files

URL = {"DATABASE_URL": "{url}"}
POOL = {"db.js": "new Pool({connectionString: process.env.DATABASE_URL})"}
LIBPQ = {"PGHOST": "{host}", "PGPORT": "{port}", "PGDATABASE": "{name}", "PGUSER": "{user}", "PGPASSWORD": "{password}"}


def package(dependencies: str = "", scripts: Mapping[str, str] | None = None) -> dict[str, str]:
    versions = {name: version or "5" for name, _, version in (each.partition("=") for each in dependencies.split())}
    return {"package.json": json.dumps({"dependencies": versions, "scripts": scripts or {}})}


def prisma(provider: str, url: str = 'env("DATABASE_URL")') -> dict[str, str]:
    return {"prisma/schema.prisma": f'datasource db {{\n  provider = "{provider}"\n  url = {url}\n}}'}


def detect(directory: Path, files: Mapping[str, str], web: str = "npm start", **env: str) -> AppNeeds:
    return detect_node_needs(write_files(directory, files), {"web": web}, env)


@pytest.mark.parametrize(
    ("code", "required"),
    [
        ("const a = process.env.API_KEY, b = process.env.LIMIT || 5", ""),
        ("sign(process.env['JWT_SECRET'] ?? 'dev')", "JWT_SECRET"),
        ("// process.env.JWT_SECRET\n/* process.env.SECRET */ get('/*'); process.env.AUTH_SECRET", "AUTH_SECRET"),
        ("const { SESSION_SECRET, SIZE = '1' } = process.env", "SESSION_SECRET"),
        ("if (!process.env.API_KEY) {\n  throw new Error('unset')\n}", "API_KEY"),
        ("const key = process.env.API_KEY\nif (!key) {\n  console.error('unset')\n  process.exit(1)\n}", "API_KEY"),
        ("function pay() {\n  if (!process.env.API_KEY) throw new Error()\n}", ""),
        ("const stripe = new Stripe(process.env.STRIPE_KEY!)", "STRIPE_KEY"),
        ("link(process.env.APP_URL || 'http://localhost:3000'); process.env.BASE_URL || '/'", "APP_URL"),
        ("if (process.env.APP_URL) log(); link(process.env.APP_URL)", "APP_URL"),
        ("import.meta.env.BASE_URL", ""),
        ("cleanEnv(process.env, {TOKEN: str({devDefault: 'a'}), SIZE: num({default: 1})})", "TOKEN"),
        ("createEnv({server: {TOKEN: z\n.string().min(1), MAIL: z.string().optional()}})", "TOKEN"),
        ("validationSchema: Joi.object({TOKEN: Joi.string().required(), MAIL: Joi.string()})", "TOKEN"),
        ("Env.create(root, {TOKEN: Env.schema.string(), MAIL: Env.schema.string.optional()})", "TOKEN"),
        ("configService.get<string>('JWT_SECRET'); configService.get('MAIL')", "JWT_SECRET"),
        ("convict({key: {default: 'dev', env: 'COOKIE_SECRET'}})", "COOKIE_SECRET"),
        ("import { TOKEN } from '$env/static/private'", "TOKEN"),
        (
            "import 'class-validator'\nclass A {\n@ValidateIf((e) =>\n e.S3,\n)\n@IsString()\nBUCKET: string;\n"
            "@IsString()\nTOKEN: string;\n}\ncheck(process.env, A)",
            "TOKEN",
        ),
    ],
)
def test_variable_is_required_only_when_the_server_fails_or_is_unsafe(tmp_path: Path, code: str, required: str) -> None:
    assert [each.name for each in detect(tmp_path, package() | {"app.ts": code}).variables] == required.split()


def test_variables_of_tests_scripts_and_front_ends_are_ignored(tmp_path: Path) -> None:
    paths = ("test/a.js", "a.spec.ts", "scripts/a.js", "client/src/a.js", "node_modules/a/a.js")
    assert detect(tmp_path, package() | dict.fromkeys(paths, "process.env.JWT_SECRET")) == AppNeeds()
    assert detect(tmp_path, {"a.js": "process.env.JWT_SECRET"}, "swarmctl static dist") == AppNeeds()
    assert detect(tmp_path, {"requirements.txt": ""}, "gunicorn app") == AppNeeds()


@pytest.mark.parametrize(
    ("version", "names"), [("^4.24", ["NEXTAUTH_SECRET", "NEXTAUTH_URL"]), ("beta", ["AUTH_SECRET", "AUTH_TRUST_HOST"])]
)
def test_variables_that_a_library_reads_are_required(tmp_path: Path, version: str, names: list[str]) -> None:
    assert [each.name for each in detect(tmp_path, package(f"next-auth={version}")).variables] == names


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        (package("pg") | {"db.js": "new Pool()"}, {"postgres": LIBPQ}),
        (package("pg") | {"db.js": "new Pool({host: 'localhost', database: 'shop'})"}, {}),
        (
            package("pg") | {"db.js": "new Pool({connectionString: process.env.STORE})"},
            {"postgres": {"STORE": "{url}"}},
        ),
        (package("mongoose") | {"db.js": "mongoose.connect(process.env.ATLAS)"}, {"mongodb": {"ATLAS": "{url}"}}),
        (package("mongoose") | {"db.js": "mongoose.connect('mongodb://localhost/a')"}, {}),
        (
            package("pg") | {"db.js": "new Pool({connectionString: process.env.DATABASE_URL, ssl: true})"},
            {"postgres": {"DATABASE_URL": "{url}?sslmode=no-verify"}},
        ),
        (package("@prisma/client pg") | prisma("mysql"), {"mysql": URL}),
        (package("ioredis") | {"a.js": "process.env.CACHE || 'redis://localhost'"}, {"redis": {"CACHE": "{url}"}}),
        (
            package("mysql2") | {"a.js": "f({host: process.env.BOX, database: process.env.BOOK}, {host: env.MAIL})"},
            {"mysql": {"BOX": "{host}", "BOOK": "{name}"}},
        ),
        (
            package("knex pg mysql2 sqlite3") | {"a.js": "knex({client: env.DB_CLIENT, host: env.DB_HOST})"},
            {"postgres": {"DB_HOST": "{host}", "DB_CLIENT": "pg"}},
        ),
        (
            package("sequelize pg")
            | {
                "config/config.json": '{\n"test": {"use_env_variable": "CI_URL"},\n'
                '"production": {"use_env_variable": "LIVE"}}'
            },
            {"postgres": {"LIVE": "{url}"}},
        ),
        (package("pg mysql2") | POOL | {"compose.yaml": "services:\n  db:\n    image: mysql:8"}, {"mysql": URL}),
    ],
)
def test_database_has_the_variables_that_point_the_application_to_it(
    tmp_path: Path, files: dict[str, str], expected: dict[str, dict[str, str]]
) -> None:
    assert {each.kind: each.variables for each in detect(tmp_path, files).databases} == expected


def test_database_is_not_needed_when_a_variable_selects_sqlite(tmp_path: Path) -> None:
    files = package("pg sqlite3") | {"a.js": "env.DB_CLIENT, env.DB_HOST, env.DB_FILE || 'data/shop'"}
    assert detect(tmp_path, files, DB_CLIENT="sqlite3") == AppNeeds(sqlite_files=("data/shop",))


def test_compose_file_adds_the_version_and_extension_but_no_database(tmp_path: Path) -> None:
    compose = {"compose.yaml": "services:\n  db:\n    image: pgvector/pgvector:pg17\n  b:\n    image: redis"}
    (database,) = detect(tmp_path, package("pg") | POOL | compose).databases
    assert (database.major_version, database.extensions) == (17, ("vector",))


@pytest.mark.parametrize(
    ("code", "is_optional"),
    [("env.REDIS_URL", False), ("if (env.REDIS_URL) a()", True), ("env.REDIS_URL, env.REDIS_ENABLED", True)],
)
def test_redis_is_optional_when_the_code_checks_for_it(tmp_path: Path, code: str, is_optional: bool) -> None:
    assert detect(tmp_path, package("redis") | {"a.js": code}).databases[0].is_optional is is_optional


@pytest.mark.parametrize(
    ("files", "command"),
    [
        (package("pg", {"migrate": "knex migrate:latest"}), "npm run migrate"),
        (
            package("pg", {"orm": "typeorm -d a.js", "migration:run": "npm run orm migration:run"}),
            "npm run migration:run",
        ),
        (package("pg", {"migrate": "node-pg-migrate"}), "npm run migrate up"),
        (package("pg", {"migrate": "node dist/migrate.js"}) | {"src/migrate.ts": "up()"}, "npm run migrate"),
        (package("pg", {"migrate": "node migrate.js"}) | {"migrate.js": "run('DROP TABLE a')"}, None),
        (package("pg", {"migrate": "knex migrate:rollback && knex migrate:latest"}), None),
        (package("pg", {"migrate": "knex migrate:latest", "postmigrate": "knex seed:run"}), None),
        (package("pg", {"migrate": "knex migrate:latest", "premigrate": "dropdb shop"}), None),
        (package("pg", {"migrate": "sequelize db:migrate:undo:all"}), None),
        (package("pg", {"migrate": "drizzle-kit push --force"}), None),
        (package("pg", {"migrate": "knex migrate:latest", "start": "npm run migrate && node ."}), None),
        (package("pg", {"migrate": "knex migrate:latest"}) | {"app.js": "db.migrate.latest()"}, None),
        (package("pg sequelize-cli") | {"migrations/1.js": ""}, "sequelize db:migrate"),
        (package("pg drizzle-kit") | {"drizzle.config.ts": "out: './sql'", "sql/1.sql": ""}, "drizzle-kit migrate"),
        (package("pg drizzle-kit", {"db:migrate": "drizzle-kit migrate"}) | {"drizzle.config.ts": ""}, None),
        (
            package("prisma", {"migrate": "prisma migrate dev"}) | prisma("postgresql") | {"prisma/migrations/1": ""},
            "prisma migrate deploy",
        ),
        (package("prisma") | prisma("postgresql"), "prisma db push --skip-generate"),
    ],
)
def test_migration_is_never_a_development_or_destructive_command(
    tmp_path: Path, files: dict[str, str], command: str | None
) -> None:
    migration = detect(tmp_path, POOL | files).migration
    assert (migration.command if migration and not migration.warning else None) == command


@pytest.mark.parametrize(
    ("code", "path"),
    [
        ("new Database('./var/a.db')", "var/a.db"),
        ("new Database(path.join(__dirname, '..', 'data', 'a.sqlite'))", "data/a.sqlite"),
        ("const top = process.env.DATA || './data'\nnew Database(path.join(top, 'a.db'))", "data/a.db"),
        ("open(`${__dirname}/a.db`)", "lib/a.db"),
        ("open(__dirname + '/a.db')", "lib/a.db"),
        ("new Store({db: 'a.db', dir: './var'})", "var/a.db"),
        ("open(path.join(os.homedir(), 'a.db')); open('/data/a.db'); open('../a.db')", ""),
    ],
)
def test_sqlite_file_is_listed_when_its_path_is_known(tmp_path: Path, code: str, path: str) -> None:
    assert detect(tmp_path, package("sqlite3") | {"lib/db.js": code}).sqlite_files == tuple(path.split())


def test_prisma_sqlite_file_is_relative_to_the_schema(tmp_path: Path) -> None:
    assert detect(tmp_path, package() | prisma("sqlite", '"file:./dev.db"')).sqlite_files == ("prisma/dev.db",)
    needs = detect(tmp_path, prisma("sqlite"))
    assert [(each.role, each.value) for each in needs.variables] == [(VariableRole.PRODUCTION, "file:./production.db")]
    assert needs.sqlite_files == ("prisma/production.db",)
    assert detect(tmp_path, {}, DATABASE_URL="file:/data/a.db").sqlite_files == ()


def test_needs_of_a_workspace_member_are_relative_to_the_root(tmp_path: Path) -> None:
    member = package("sqlite3", {"migrate": "knex migrate:latest"}) | {"a.js": "open('a.db')"}
    needs = detect(tmp_path, package() | {f"api/{name}": text for name, text in member.items()}, "cd api && npm start")
    assert (needs.migration.command, needs.sqlite_files) == ("cd api && npm run migrate", ("api/a.db",))


@pytest.mark.parametrize(
    "text", ["{", "'", "`a", "/* ", "env.AB ", "dev: {\n", "\n", " ", "a", '("AB', "@A()\n", "node "]
)
def test_repetitive_file_is_read_quickly(tmp_path: Path, text: str) -> None:
    code = "process.env.AB; production: {}; cleanEnv class-validator\n" + text * (200_000 // len(text))
    files = package("pg sqlite3") | {"go.mod": "sqlite github.com/lib/pq", "a.js": code, "a.go": f'"AB",{code}'}
    started = time.process_time()
    detect(tmp_path, files | {"prisma/schema.prisma": code})
    (tmp_path / "package.json").unlink()
    detect_go_needs(tmp_path, {}, {})
    assert time.process_time() - started < 2


def test_invalid_package_file_has_no_needs(tmp_path: Path) -> None:
    assert detect(tmp_path, {"package.json": "["}) == AppNeeds()


GO_SOURCE = """package main
type Config struct {
    Key   string `env:"API_KEY,required"`
    Size  int    `envconfig:"SIZE" default:"1"`
    Cache string `env:"REDIS_ADDR" envDefault:"localhost:6379"`
}
func main() {
    token := os.Getenv("TOKEN")
    if token == "" {
        log.Fatal("unset")
    }
    key := getEnv("JWT_SECRET", "dev")
    mail := os.Getenv("MAIL")
    sql.Open("postgres", os.Getenv("STORE"))
}
"""


def test_go_application_needs_its_drivers_and_required_variables(tmp_path: Path) -> None:
    modules = "github.com/lib/pq v1\ngithub.com/redis/go-redis/v9 v9\ngithub.com/go-sql-driver/mysql v1 // indirect\n"
    needs = detect_go_needs(write_files(tmp_path, {"go.mod": modules, "main.go": GO_SOURCE}), {}, {})
    assert {each.kind: each.variables for each in needs.databases} == {
        DatabaseKind.POSTGRES: {"STORE": "{url}"},
        DatabaseKind.REDIS: {"REDIS_ADDR": "{host}:{port}"},
    }
    assert {each.name for each in needs.variables} == {"API_KEY", "TOKEN", "JWT_SECRET"}


def test_go_sqlite_file_is_listed(tmp_path: Path) -> None:
    files = {"go.mod": "modernc.org/sqlite v1", "main.go": 'sql.Open("sqlite", "file:data/a.db?cache=shared")'}
    assert detect_go_needs(write_files(tmp_path, files), {}, {}) == AppNeeds(sqlite_files=("data/a.db",))


@pytest.mark.parametrize(
    ("host", "is_remote"), [("db.prod.example.com", True), ("10.0.0.7", True), ("localhost", False), ("db", False)]
)
@pytest.mark.parametrize(
    ("web", "files"),
    [
        ("npm start", package("pg") | {"db.js": "connect(process.env.DATABASE_URL || 'postgres://u:p@ADDRESS/x')"}),
        ("npm start", package("pg") | {"db.js": "new Pool({host: process.env.DB_HOST || 'ADDRESS'})"}),
        (
            "./app",
            {
                "go.mod": "module a\nrequire github.com/lib/pq v1.0.0",
                "main.go": 'package main\ntype C struct {\nURL string `env:"DATABASE_URL" envDefault:"postgres://ADDRESS/x"`\n}',
            },
        ),
        (
            "python app.py",
            {
                "requirements.txt": "psycopg2",
                "app.py": "import os, psycopg2\npsycopg2.connect(os.getenv('DATABASE_URL') or 'postgres://ADDRESS/x')",
            },
        ),
    ],
)
def test_remote_default_is_reported(
    tmp_path: Path, web: str, files: dict[str, str], host: str, is_remote: bool
) -> None:
    write_files(tmp_path, {name: text.replace("ADDRESS", host) for name, text in files.items()})
    assert detect_needs(tmp_path, {"web": web}, {}).remote_kinds == (DatabaseKind.POSTGRES,) * is_remote


@pytest.mark.parametrize(("value", "count"), [("'keyboard cat'", 1), ("process.env.SECRET", 0)])
def test_fixed_session_secret_is_reported_without_its_value(tmp_path: Path, value: str, count: int) -> None:
    found = detect(tmp_path, package() | {"app.js": f"app.use(session({{resave: false, secret: {value}}}))"})
    assert ["keyboard" in each for each in found.vulnerabilities] == [False] * count


@pytest.mark.parametrize(
    ("lines", "native", "image"),
    [
        ("WORKDIR /opt\nWORKDIR app\nVOLUME /opt/app/data", {"data": {}}, ["/opt/app/data"]),
        (
            'ENV D=/data\nENV DB sqlite:///$D/a.db\nVOLUME ["$D", "/tmp"]',
            {"/data": {"D": "/data", "DB": "sqlite:////data/a.db"}},
            ["/data"],
        ),
        ("WORKDIR /app\nVOLUME /app /app/src /app/node_modules /etc/app", {}, []),
        ("VOLUME /data\nFROM b", {}, []),
        ("COPY . /var/www/html\nVOLUME /var/www /var/www/html /var/www/html/src", {}, []),
        ('WORKDIR /srv\nADD --chown=a ["a.jar","lib/a.jar"]\nVOLUME /srv/lib', {}, []),
        ("COPY . /srv\nVOLUME /srv/data", {"/srv/data": {}}, ["/srv/data"]),
    ],
)
def test_dockerfile_volumes_without_code_are_kept(tmp_path: Path, lines: str, native: object, image: object) -> None:
    write_files(tmp_path, {"Dockerfile": f"FROM a\n{lines}", "src/a.js": ""})
    assert {each.path: each.variables for each in detect_needs(tmp_path, {}, {}).data_paths} == native
    assert [each.path for each in detect_needs(tmp_path, {}, {}, Site(is_image=True)).data_paths] == image


@pytest.mark.parametrize(
    ("code", "expected"),
    [
        ("multer({ dest: 'uploads/' })", {"uploads": {}}),
        (
            "multer.diskStorage({destination: (r, f, cb) => { cb(null, path.join(__dirname, 'public/img')) }})",
            {"public/img": {}},
        ),
        ("multer({ dest: '/tmp/x' }); multer({ dest: folder })", {}),
        ("require('lowdb'); new FileSync('.data/db.json')", {".data": {}}),
        ("require('lowdb'); new FileSync('db.json')", {}),
        ("require('nedb'); new Datastore({ filename: 'data/users' })", {"data": {}}),
        ("open(process.env.DB_FILE || '/etc/app/todo.db')", {"todo.db": {"DB_FILE": "./todo.db"}}),
    ],
)
def test_data_paths_in_code_are_found(tmp_path: Path, code: str, expected: object) -> None:
    needs = detect(tmp_path, package() | {"app.js": code})
    assert {each.path: each.variables for each in needs.data_paths} == expected


@pytest.mark.parametrize(
    ("code", "port"),
    [
        ("app.listen(3000, () => {})", "3000"),
        ("const port = 8080\napp.listen({ port })", "8080"),
        ("const port = process.env.PORT || 3000\napp.listen(port)", None),
        ("a.listen(3000); b.listen(3001)", None),
        ('admin.listen(9000,"127.0.0.1"); server.start(config.port)', None),
    ],
)
def test_only_clear_fixed_port_is_offered(tmp_path: Path, code: str, port: str | None) -> None:
    assert {x.name: x.value for x in detect(tmp_path, package() | {"app.js": code}).variables}.get("FIXED_PORT") == port


@pytest.mark.parametrize(
    ("files", "line"),
    [
        (package("express") | {"src/index.js": "app.listen(1)"}, "node src/index.js"),
        (package("express", {"start": "nodemon app.js"}), "node app.js"),
        (package("express nodemon", {"start": "nodemon app.js"}), "npm start"),
        (package("express tsx", {"dev": "tsx watch src/main.ts"}), "tsx src/main.ts"),
    ],
)
def test_server_without_usable_start_script_is_found(tmp_path: Path, files: Mapping[str, str], line: str) -> None:
    found = detect_node_commands(write_files(tmp_path, files), read_node_package(tmp_path))
    assert [each.line for each in found] == [line]


@pytest.mark.parametrize(
    ("files", "command"),
    [
        (package("pg drizzle-kit") | {"drizzle.config.ts": ""}, "drizzle-kit push"),
        (package("pg", {"build": "tsx db/migrate && next build"}), "tsx db/migrate"),
    ],
)
def test_unchecked_migration_has_warning(tmp_path: Path, files: Mapping[str, str], command: str) -> None:
    migration = detect(tmp_path, {**files, **POOL}).migration
    assert (migration.command, bool(migration.warning)) == (command, True)


@pytest.mark.parametrize(
    ("code", "is_offered"),
    [
        ("app.listen(process.env.PORT, 'localhost')", True),
        ("fastify.listen({ port: process.env.PORT })", True),
        ("fastify.listen({ port: process.env.PORT, host: '0.0.0.0' })", False),
        ("app.listen(process.env.PORT, () => log('localhost'))", False),
    ],
)
def test_server_on_loopback_address_needs_variable(tmp_path: Path, code: str, is_offered: bool) -> None:
    names = [each.name for each in detect(tmp_path, package() | {"app.js": code}).variables]
    assert ("LISTEN_ON_ALL_ADDRESSES" in names) == is_offered


@pytest.mark.parametrize(
    ("code", "is_fixed"),
    [
        ('createClient({ url: "redis://127.0.0.1:6379" })', True),
        ('createClient({ url: process.env.REDIS_URL || "redis://127.0.0.1:6379" })', False),
        ('// createClient({ url: "redis://localhost" })', False),
        ('createClient({ url: "redis://localhost.example.org" })', False),
    ],
)
def test_fixed_local_address_is_reported_with_its_line(tmp_path: Path, code: str, is_fixed: bool) -> None:
    directory = write_files(tmp_path, {**package("redis"), "server.js": f"start();\n{code}"})
    warnings = detect_needs(directory, {"web": "npm start"}, {}).warnings
    assert [x.startswith("server.js:2 ") and "process.env.REDIS_URL" in x for x in warnings] == [True] * is_fixed


@pytest.mark.parametrize(
    ("code", "expected"),
    [
        ("const host = '127.0.0.1';\napp.listen(3000, host, () => {})", [("FIXED_PORT", True), (LISTEN_ON_ALL, True)]),
        ("app.listen(process.env.PORT, 'localhost')", [(LISTEN_ON_ALL, False)]),
        ("admin.listen(9000, '127.0.0.1'); server.start(config.port)", []),
        ("admin.listen(9000, '127.0.0.1'); app.listen(process.env.PORT)", []),
    ],
)
def test_setup_exposes_loopback_server_only_if_it_is_the_site(tmp_path: Path, code: str, expected: object) -> None:
    variables = detect(tmp_path, package() | {"app.js": code}).variables
    assert [(each.name, each.is_automatic) for each in variables] == expected
    assert all("other computers" in each.warning for each in variables if each.name == LISTEN_ON_ALL)


@pytest.mark.parametrize(("other", "count"), [("", 1), ("sqlite3", 0)])
def test_imported_driver_is_listed_without_variables(tmp_path: Path, other: str, count: int) -> None:
    files = package(f"pg {other}") | {"db.js": "new (require('pg').Pool)('postgres://localhost/shop')"}
    databases = detect_needs(write_files(tmp_path, files), {"web": "npm start"}, {}).databases
    assert ["no variable" in each.source for each in databases] == [True] * count


def test_service_host_is_mapped_and_fixed_database_port_is_reported(tmp_path: Path) -> None:
    code = "const host = process.env.POSTGRESQL_SERVICE_HOST; connect(`postgresql://shop@${host}:5432/shop`)"
    needs = detect_needs(write_files(tmp_path, package("pg") | {"db.js": code}), {"web": "npm start"}, {})
    assert needs.databases[0].variables == {"POSTGRESQL_SERVICE_HOST": "{host}"}
    assert "db.js has the fixed database port 5432" in needs.warnings[0]
