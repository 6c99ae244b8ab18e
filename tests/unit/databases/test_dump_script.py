"""Splitting and classifying the statements of a dump, and interpreting the source of an import."""

from __future__ import annotations

import pytest

from swarmbus.features.databases.core.dump_script import (
    DumpScript,
    Kind,
    classify_statement,
    replace_roles,
    summarize_statement,
)
from swarmbus.features.databases.core.import_roles import RolePlan
from swarmbus.features.databases.core.import_source import compare_row_counts, find_sort_order, parse_source_url
from swarmbus.kit.errors import DataLoss, InvalidArgument

TRAILER = b"-- PostgreSQL database dump complete\n"


def open_script(text: bytes, batch: int) -> DumpScript:
    lines = text.splitlines(keepends=True)
    batches = iter([lines[start : start + batch] for start in range(0, len(lines), batch)])
    return DumpScript(lambda: next(batches, []))


@pytest.mark.parametrize(
    "statement",
    [
        b"SELECT 'a;\n''b;\n\\! c';",
        b"SELECT E'a\\';\n'';\n';",
        b'CREATE TABLE "a;\n""\'" ();',
        b"CREATE FUNCTION f() AS $_$;\n$$;\n'\n$_$;",
        b"SELECT a$b$c, $1, date'x\\';",
        b"SELECT 1 -- don't;\n/* ;\n' */;",
        b"CREATE RULE r AS ON DELETE TO t DO (SELECT 1;\nSELECT 2;\n);",
        b"CREATE FUNCTION f() BEGIN ATOMIC\n SELECT CASE WHEN a THEN 1 END;\n SELECT 2;\nEND;",
        b"SELECT CASE WHEN a THEN 1 END;",
    ],
)
def test_statement_ends_only_at_its_own_semicolon(statement: bytes) -> None:
    script = open_script(b"-- it's a comment\n\n%b\nSELECT 0;\n%b" % (statement, TRAILER), 2)
    assert list(script.read_statements()) == [statement, b"SELECT 0;"]


@pytest.mark.parametrize("batch", [1, 2, 3, 100])
def test_copy_data_is_not_read_as_statements(batch: int) -> None:
    script = open_script(b"COPY t FROM stdin;\n';\n\n\\\\.\n\\.\nSELECT 0;\n" + TRAILER, batch)
    statements = script.read_statements()
    next(statements)
    assert [line for lines in script.read_copy_data() for line in lines] == [b"';\n", b"\n", b"\\\\.\n"]
    assert list(statements) == [b"SELECT 0;"]


@pytest.mark.parametrize("text", [b"", b"SELECT 1;\n", b"SELECT '\n" + TRAILER, TRAILER + b"SELECT 1;\n"])
def test_truncated_script_is_rejected(text: bytes) -> None:
    with pytest.raises(InvalidArgument, match="truncated"):
        list(open_script(text, 1).read_statements())


@pytest.mark.parametrize(
    ("statement", "kind"),
    [
        (b'ALTER TABLE public.t OWNER TO "some one";', Kind.OWNER),
        (b"ALTER TABLE t ALTER a SET DEFAULT 'x OWNER TO y';", Kind.OTHER),
        (b"ALTER TABLE t ALTER a SET DEFAULT 'x OWNER TO y'::text;", Kind.OTHER),
        (b"ALTER DATABASE shop SET default_transaction_read_only TO 'on';", Kind.DATABASE_SETTING),
        (b"ALTER DATABASE \"my shop\" SET search_path TO 'a';", Kind.DATABASE_SETTING),
        (b"ALTER DATABASE shop CONNECTION LIMIT = 0;", Kind.IGNORED),
        (b'CREATE EXTENSION IF NOT EXISTS "uuid-ossp" WITH SCHEMA public;', Kind.CREATE_EXTENSION),
        (b"\\i /etc/passwd", Kind.META_COMMAND),
    ],
)
def test_statement_is_classified(statement: bytes, kind: Kind) -> None:
    assert classify_statement(statement) is kind


def test_summary_of_statement_omits_literals() -> None:
    assert "s3cret" not in summarize_statement(b"CREATE SUBSCRIPTION s CONNECTION 'password=s3cret';")


def test_source_url_becomes_variables() -> None:
    variables = parse_source_url("postgresql://u%40x:p%2F+@[::1]:6543/my%20db?sslmode=verify-full")
    assert variables == {
        "PGHOST": "::1",
        "PGPORT": "6543",
        "PGUSER": "u@x",
        "PGPASSWORD": "p/+",
        "PGDATABASE": "my db",
        "PGSSLMODE": "verify-full",
        "PGSSLROOTCERT": "system",
        "PGCONNECT_TIMEOUT": "30",
    }


@pytest.mark.parametrize(
    "rest",
    ["@/db", "@%2Ftmp/db", "@a,b/db", "@h:x/db", "@h/db?host=/tmp", "@h/db?passfile=x", "#x@h/db", "/x@h/db", "%00@h"],
)
def test_source_url_is_rejected_without_quoting_it(rest: str) -> None:
    with pytest.raises(InvalidArgument) as raised:
        parse_source_url(f"postgres://user:s3cret{rest}")
    assert "s3cret" not in str(raised.value)


@pytest.mark.parametrize(
    ("options", "locale"),
    [
        ("LOCALE_PROVIDER = libc LOCALE = 'en_US.UTF-8'", "en-US-u-ka-shifted"),
        ("LC_COLLATE = 'de_DE@euro' LC_CTYPE = 'C'", "de-DE-u-ka-shifted"),
        ("LC_COLLATE = 'C' LC_CTYPE = 'en_US.utf8'", ""),
        ("LOCALE = 'C.UTF-8'", ""),
        ("LOCALE_PROVIDER = builtin LOCALE = 'en_US.UTF-8' BUILTIN_LOCALE = 'C.UTF-8'", ""),
        ("LOCALE_PROVIDER = icu LOCALE = 'C' ICU_LOCALE = 'sv-u-kn'", "sv-u-kn"),
    ],
)
def test_sort_order_follows_source(options: str, locale: str) -> None:
    assert (
        find_sort_order(f"CREATE DATABASE d WITH TEMPLATE = template0 {options};", sorts_by_code_point=False).icu_locale
        == locale
    )


@pytest.mark.parametrize("copy", [{}, {("s", "t"): 1}, {("s", "t"): 0, ("s", "u"): 0}])
def test_different_tables_or_counts_are_data_loss(copy: dict[tuple[str, str], int]) -> None:
    with pytest.raises(DataLoss):
        compare_row_counts({("s", "t"): 0}, copy)


def test_source_url_accepts_parameters_of_prisma() -> None:
    variables = parse_source_url("postgres://h/db?schema=a&pgbouncer=true&sslaccept=strict&sslmode=require")
    assert variables == parse_source_url("postgres://h/db?sslmode=verify-full")


def test_sort_order_ignores_locale_that_source_ignores() -> None:
    assert not find_sort_order("CREATE DATABASE d WITH LOCALE = 'en_US.utf8';", sorts_by_code_point=True).icu_locale


@pytest.mark.parametrize(
    ("statement", "expected"),
    [
        (b'ALTER TABLE s."a OWNER TO b" OWNER TO c;', b'ALTER TABLE s."a OWNER TO b" OWNER TO "app";'),
        (b'GRANT ALL ON SCHEMA "x TO y" TO "a, ""b";', b'GRANT ALL ON SCHEMA "x TO y" TO "app", "a, ""b";'),
        (b"REVOKE ALL ON SCHEMA s FROM PUBLIC;", b"REVOKE ALL ON SCHEMA s FROM PUBLIC;"),
        (b"CREATE POLICY p ON t AS RESTRICTIVE TO a, b;", b'CREATE POLICY p ON t AS RESTRICTIVE TO "app", "a", "b";'),
        (b"CREATE POLICY p ON t USING (a SIMILAR TO b);", b"CREATE POLICY p ON t USING (a SIMILAR TO b);"),
    ],
)
def test_only_roles_of_statement_are_replaced(statement: bytes, expected: bytes) -> None:
    assert replace_roles(statement, lambda role: ("app", role)) == expected


def test_existing_roles_get_no_grants_or_members_but_logins_keep_policies() -> None:
    text = b"GRANT ALL ON TABLE s.t TO bi;\nCREATE POLICY p ON s.t TO bi, postgres, pg_read_server_files;\n"
    schema = list(open_script(text + TRAILER, 9))
    plan = RolePlan(schema, None, (), ("bi", "postgres", "pg_read_server_files"), is_supabase=False)
    assert list(plan.list_created_roles()) == ["imported_bi", "imported_postgres"]
    assert [plan.rewrite(each).partition(b" TO ")[2] for each in schema] == [
        b'"imported_bi";',
        b'"imported_bi", "bi", "imported_postgres", "pg_read_server_files";',
    ]


@pytest.mark.parametrize("entry", [b"-- Name: t; Type: TABLE; Schema: public; Owner: -\n", b"CREATE TABLE t ();\n"])
def test_only_cleanup_before_first_object_is_skipped(entry: bytes) -> None:
    cleanup = b"ALTER TABLE ONLY t DROP CONSTRAINT c;\nCREATE OR REPLACE VIEW v AS\nSELECT 1;\nDROP TABLE t;\n"
    script = open_script(b"SET a = 1;\n" + cleanup + entry + cleanup + TRAILER, 100)
    assert b"".join(each.text + b"\n" for each in script).replace(entry, b"") == b"SET a = 1;\n" + cleanup
