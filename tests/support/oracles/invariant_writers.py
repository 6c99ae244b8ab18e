"""Runs writers that keep an invariant, and checks that a copy of their directory is as good as after a power failure."""

from __future__ import annotations

import os
import shutil
import signal
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from tests.support.oracles.file_trees import UNPRIVILEGED_ID, scratch_directory
from tests.support.programs import invariant_writer
from tests.support.programs.invariant_writer import ACCOUNTS, PAGE_BYTES, READY
from tests.support.waiting import scaled, wait_until

POSTGRESQL = "postgresql"
UNPAUSED_KINDS = ("sqlite-delete", "sqlite-truncate", "sqlite-persist", "sqlite-wal", "added", "logs")
PAUSED_KINDS = ("pages", POSTGRESQL)
_POSTGRESQL_WRITER = f"""set -e
PATH=$PATH:$(echo /usr/lib/postgresql/*/bin)
mkdir -p "$1" && cd "$1"
if [ "$(id -u)" = 0 ]; then
    chown {UNPRIVILEGED_ID} .
    exec setpriv --reuid={UNPRIVILEGED_ID} --regid={UNPRIVILEGED_ID} --clear-groups sh -c "$0" "$0" "$@"
fi
export PGHOST=@invariant-$$ PGUSER=bank PGDATABASE=postgres
[ -e {READY} ] || initdb -A trust --no-sync --no-locale --wal-segsize=1 -U bank -D pg
postgres -D pg -k $PGHOST -c listen_addresses= -c log_min_messages=fatal -c shared_buffers=1MB -c max_wal_size=4MB -c min_wal_size=2MB &
until psql -qc "create table if not exists transfers (at float);
    create table if not exists accounts (id int primary key, balance int, filler char(1000));
    insert into accounts select generate_series(1, {ACCOUNTS}), 0, '' on conflict do nothing"; do sleep 0.1; done
transfer="update accounts set balance = balance + 1 where id = (select ceil(random() * {ACCOUNTS})::int) \\;
    update accounts set balance = balance - 1 where id = (select ceil(random() * {ACCOUNTS})::int) \\;
    insert into transfers values (extract(epoch from now()))"
printf '%s\\n' "$transfer;" "\\! : > {READY}" "$transfer \\watch $2" | psql -qo /dev/null
"""
"""The balances total 0. Small buffers and frequent checkpoints keep the table's files changing."""
_POSTGRESQL_CHECK = """select 'result', sum(balance), count(*), count(distinct id), (select max(at) from transfers) \
from accounts"""


def build_writer_command(
    kind: str, directory: str, interval_s: float = 0.002, python: str = sys.executable
) -> list[str]:
    """Return a command that needs no file of the tests, so that it also runs in a sandbox or a container."""
    if kind == POSTGRESQL:
        return ["sh", "-c", _POSTGRESQL_WRITER, _POSTGRESQL_WRITER, directory, str(interval_s)]
    return [python, "-c", Path(invariant_writer.__file__).read_text(), kind, directory, str(interval_s)]


def wait_for_writer(directory: Path) -> None:
    wait_until((directory / READY).exists, f"the writer in {directory.name} has written", timeout_s=60)


@contextmanager
def run_writer(kind: str, directory: Path, interval_s: float = 0.002) -> Iterator[subprocess.Popen[bytes]]:
    """Run a writer in its own session, and yield it once its data has the invariant."""
    command = build_writer_command(kind, str(directory), interval_s)
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, start_new_session=True) as process:
        try:
            wait_for_writer(directory)
            yield process
        finally:
            # PostgreSQL's children leave the process group, so its main process has to stop them.
            os.killpg(process.pid, signal.SIGQUIT if kind == POSTGRESQL else signal.SIGKILL)
            os.killpg(process.pid, signal.SIGCONT)
            if kind == POSTGRESQL:
                wait_until(lambda: not (directory / "pg/postmaster.pid").exists(), "PostgreSQL has exited")


def check_copy(kind: str, directory: Path) -> float:
    """Assert the invariant of a writer's data, which stays unchanged, and return the time of its last step."""
    with scratch_directory() as scratch:
        copy = Path(shutil.copytree(directory, scratch / "copy"))
        checks = {
            POSTGRESQL: _check_postgresql,
            "added": _check_added_files,
            "logs": _check_logs,
            "pages": _check_pages,
        }
        return checks.get(kind, _check_sqlite)(copy)


def _check_sqlite(directory: Path) -> float:
    with closing(sqlite3.connect(directory / "bank.db")) as database:
        assert database.execute("pragma integrity_check").fetchall() == [("ok",)]
        assert database.execute("select sum(balance), count(*) from accounts").fetchall() == [(0, ACCOUNTS)]
        [(count, at)] = database.execute("select count(*), max(at) from transfers")
    receipts = _read_numbered_files(directory)
    assert sorted(receipts) in ([*range(1, count + 1)], [*range(1, count + 2)]), f"{count} transfers"
    return float(at)


def _check_added_files(directory: Path) -> float:
    files = _read_numbered_files(directory)
    assert sorted(files) == [*range(len(files))]
    return max(files.values())


def _read_numbered_files(directory: Path) -> dict[int, float]:
    files = {int(each.name): each.read_bytes() for each in directory.glob("*/*") if each.name.isdecimal()}
    assert {len(each) for each in files.values()} == {PAGE_BYTES}
    return {number: float(content) for number, content in files.items()}


def _check_logs(directory: Path) -> float:
    first, second = ((directory / name).read_text().split("\n")[:-1] for name in ("first.log", "second.log"))
    assert second in (first, first[:-1]), f"{len(first)} and {len(second)} lines"
    return float(first[-1])


def _check_pages(directory: Path) -> float:
    first, second = (
        [data[offset : offset + PAGE_BYTES] for offset in range(0, len(data), PAGE_BYTES)]
        for data in ((directory / name).read_bytes() for name in ("first", "second"))
    )
    newest = max(first)
    assert [one for one, other in zip(first, second, strict=True) if one != other] in ([], [newest])
    return float(newest)


def _check_postgresql(directory: Path) -> float:
    (directory / "pg/postmaster.pid").unlink(missing_ok=True)  # The original server may still be running.
    user = UNPRIVILEGED_ID if os.geteuid() == 0 else None
    if user is not None:
        subprocess.run(["chown", "-R", str(user), directory], check=True)
    server = max(Path("/usr/lib/postgresql").glob("*/bin/postgres"))
    command = [server, "--single", "-D", directory / "pg", "-c", "fsync=off", "postgres"]
    done = subprocess.run(
        command,
        input=_POSTGRESQL_CHECK,
        user=user,
        cwd="/",
        capture_output=True,
        text=True,
        timeout=scaled(60),
        check=False,
    )
    values = [line.split('"')[1] for line in done.stdout.splitlines() if ' = "' in line]
    assert values[:4] == ["result", "0", str(ACCOUNTS), str(ACCOUNTS)], done.stdout + done.stderr
    return float(values[4])
