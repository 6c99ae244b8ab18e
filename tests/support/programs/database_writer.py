"""Inserts rows into ``$DATABASE_URL``, and appends the outcome of each attempt to a file in a directory.

Run it with the Python of a database runtime, which has psycopg2: database_writer.py DIRECTORY PAUSE_S NAME.

It never cancels a statement, because PostgreSQL reports a canceled commit as a success. There are two writers:

- NAME has one connection without timeouts or keepalives, as most applications do. If nothing closes its connection to a
  former primary, it waits forever.
- NAME-new opens a connection for each row, and doesn't wait for earlier rows. So a former primary keeps getting new
  statements while NAME is blocked.
"""

import contextlib
import itertools
import json
import os
import sys
import threading
import time

import psycopg2

NEW_CONNECTIONS_MAX = 15
CONNECT_TIMEOUT_S = 2
INSERT = """
INSERT INTO writes VALUES (%s)
RETURNING left(pg_walfile_name(pg_current_wal_insert_lsn()), 8), extract(epoch FROM pg_postmaster_start_time())
"""

directory, pause_s, name = sys.argv[1], float(sys.argv[2]), sys.argv[3]
run = f"{name}-{time.monotonic_ns()}"
numbers = itertools.count()
history = os.open(f"{directory}/{run}.jsonl", os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)


def insert_rows(writer, count):
    """Insert rows through one connection, until the first error."""
    entry = {"writer": writer, "row": "", "started_at": time.monotonic()}
    try:
        opened = psycopg2.connect(os.environ["DATABASE_URL"], connect_timeout=CONNECT_TIMEOUT_S)
        with contextlib.closing(opened) as connection, connection.cursor() as cursor:
            connection.autocommit = True
            for _ in range(count):
                entry |= {"row": f"{run}-{next(numbers)}", "started_at": time.monotonic()}
                cursor.execute(INSERT, (entry["row"],))
                timeline, started_at = cursor.fetchone()
                record(entry, primary=(int(timeline, 16), float(started_at)))
                time.sleep(pause_s)  # sleep: paces the load
    except psycopg2.Error as error:
        record(entry, error=" ".join(str(error).split())[:200] or type(error).__name__)


def record(entry, **outcome):
    os.write(history, json.dumps({**entry, "ended_at": time.monotonic(), **outcome}).encode() + b"\n")


def write_through_new_connections():
    threads = []
    while True:
        threads = [each for each in threads if each.is_alive()]
        if len(threads) < NEW_CONNECTIONS_MAX:
            threads.append(threading.Thread(target=insert_rows, args=(f"{name}-new", 1), daemon=True))
            threads[-1].start()
        time.sleep(10 * pause_s)  # sleep: paces the load


threading.Thread(target=write_through_new_connections, daemon=True).start()
while True:
    insert_rows(name, sys.maxsize)
    time.sleep(2 * pause_s)  # sleep: paces the load
