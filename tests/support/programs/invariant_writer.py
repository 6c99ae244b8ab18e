"""Writes data with an invariant until it is killed: ``invariant_writer.py KIND DIRECTORY [INTERVAL_S]``.

Each step is durable, and stores its time. ``oracles/invariant_writers.py`` checks a copy of the directory. A restarted
writer continues with the existing data. The program uses only the standard library.
"""

from __future__ import annotations

import itertools
import os
import random
import sqlite3
import sys
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path

ACCOUNTS = 5000
PAGE_BYTES = 4096
PAGES = 2048
READY = "ready"
"""Exists once the data has its invariant."""


def write_durably(path: Path, data: bytes, mode: str = "wb") -> None:
    with path.open(mode) as file:
        file.write(data)
        file.flush()
        os.fsync(file.fileno())


def add_file(directory: Path, number: int) -> None:
    temporary = directory / f"{number}.tmp"
    write_durably(temporary, f"{time.time()}\n".encode().ljust(PAGE_BYTES))
    temporary.rename(directory / str(number))


def write_sqlite(journal_mode: str, directory: Path) -> Iterator[None]:
    """The balances total 0. Each transfer has a receipt, a file that is written just before it."""
    (receipts := directory / "receipts").mkdir(exist_ok=True)
    database = sqlite3.connect(directory / "bank.db", isolation_level=None)
    database.execute("pragma busy_timeout = 30000")
    database.executescript(f"""pragma journal_mode = {journal_mode}; pragma wal_autocheckpoint = 50; begin;
        create table if not exists transfers (id integer primary key, at);
        create table if not exists accounts (id integer primary key, balance, filler);
        with recursive ids(id) as (values (1) union all select id + 1 from ids where id < {ACCOUNTS})
        insert or ignore into accounts select id, 0, randomblob(1000) from ids; commit""")
    [(done,)] = database.execute("select count(*) from transfers")
    for number in itertools.count(done + 1):
        add_file(receipts, number)
        database.execute("begin immediate")
        for amount in (number, -number):
            account = random.randint(1, ACCOUNTS)
            database.execute("update accounts set balance = balance + ? where id = ?", (amount, account))
        database.execute("insert into transfers values (?, ?)", (number, time.time()))
        database.execute("commit")
        yield


def write_added_files(directory: Path) -> Iterator[None]:
    """The files are numbered without a gap, and alternate between two directories."""
    parents = [directory / "even", directory / "odd"]
    for each in parents:
        each.mkdir(exist_ok=True)
    for number in itertools.count(sum(each.name.isdecimal() for each in directory.glob("*/*"))):
        add_file(parents[number % 2], number)
        yield


def write_logs(directory: Path) -> Iterator[None]:
    """Each line is appended to one file, and then to the other."""
    first, second = directory / "first.log", directory / "second.log"
    first.touch()
    second.touch()
    write_durably(second, first.read_bytes()[second.stat().st_size :], "ab")
    while True:
        line = f"{time.time():.6f}\n".encode()
        for each in (first, second):
            write_durably(each, line, "ab")
        yield


def write_pages(directory: Path) -> Iterator[None]:
    """Each step overwrites a page in one file, and then the same page in the other. So at most one page differs."""
    first, second = (os.open(directory / name, os.O_RDWR | os.O_CREAT, 0o644) for name in ("first", "second"))
    os.ftruncate(first, PAGES * PAGE_BYTES)
    os.pwrite(second, os.pread(first, PAGES * PAGE_BYTES, 0), 0)
    while True:
        page, offset = f"{time.time()}".encode().ljust(PAGE_BYTES), random.randrange(PAGES) * PAGE_BYTES
        for each in (first, second):
            os.pwrite(each, page, offset)
            os.fdatasync(each)
        yield


WRITERS = {
    **{f"sqlite-{mode}": partial(write_sqlite, mode) for mode in ("delete", "truncate", "persist", "wal")},
    "added": write_added_files,
    "logs": write_logs,
    "pages": write_pages,
}

if __name__ == "__main__":
    top = Path(sys.argv[2])
    top.mkdir(exist_ok=True)
    for step, _ in enumerate(WRITERS[sys.argv[1]](top)):
        if not step:
            (top / READY).touch()
        time.sleep(float(sys.argv[3]) if sys.argv[3:] else 0.0)  # sleep: the pace of the writer
