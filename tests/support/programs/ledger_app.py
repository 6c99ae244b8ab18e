"""A WSGI application that commits two rows for each request: one on a persistent connection, and one on a new one.

The page is ``VERSION KEY RETRIES``. A switchover closes connections, so the application retries, and reports how often.
"""

import os
import time
import uuid
from functools import cache
from pathlib import Path

import psycopg

VERSION = Path(__file__).with_name("version").read_text()
RETRY_S = 25.0
INSERT = "INSERT INTO entries VALUES (%s, %s) ON CONFLICT DO NOTHING"


def connect():
    return psycopg.connect(os.environ["DATABASE_URL"], autocommit=True)


get_persistent_connection = cache(connect)


def app(request, start_response):
    key, retries, deadline = uuid.uuid4().hex, 0, time.monotonic() + RETRY_S
    while True:
        try:
            get_persistent_connection().execute(INSERT, (key, "persistent"))
            with connect() as connection:
                connection.execute(INSERT, (key, "new"))
            break
        except psycopg.Error as error:
            print(error, file=request["wsgi.errors"], flush=True)
            get_persistent_connection.cache_clear()
            if time.monotonic() > deadline:
                raise
            retries += 1
            time.sleep(0.2)  # sleep: the delay between retries
    start_response("200 OK", [("Content-Type", "text/plain")])
    return [f"{VERSION} {key} {retries}".encode()]


if __name__ == "__main__":
    connect().execute("CREATE TABLE IF NOT EXISTS entries (key text, connection text, PRIMARY KEY (key, connection))")
