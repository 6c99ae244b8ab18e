"""A shop that stores orders in PostgreSQL, and queues them in Redis for a worker.

``gunicorn shop:application`` serves it, and ``python3 shop.py init|migrate|work`` runs its other processes. ``FAULT``
turns a version into one that crashes, starts slowly, or has a failing migration.
"""

import hashlib
import os
import sys
import time
from contextlib import closing, suppress
from pathlib import Path

import psycopg2
import redis

VERSION = os.environ["VERSION"]
FAULT = os.environ.get("FAULT", "")
WARM_AT = time.monotonic() + (float(os.environ["WARM_UP_S"]) if FAULT == "slow" else 0)
SECRETS = Path(os.environ.get("SWARMBUS_SECRETS_DIR", "/run/secrets"))
KEY_DIGEST = hashlib.sha256((SECRETS / "session-key").read_bytes()).hexdigest()[:8]
CACHE_HOST = os.environ.get("CACHE_HOST")
QUEUE = redis.Redis(CACHE_HOST, socket_connect_timeout=0.3, socket_timeout=5) if CACHE_HOST else None


def query(text, *values):
    if "DATABASE_URL" in os.environ:
        settings = {"dsn": os.environ["DATABASE_URL"]}
    else:
        password = (SECRETS / "postgres-password").read_text().strip()
        settings = {"host": os.environ["DB_HOST"], "user": "app", "dbname": "app", "password": password}
    connection = psycopg2.connect(connect_timeout=2, tcp_user_timeout=5000, **settings)
    with closing(connection), connection, connection.cursor() as cursor:
        cursor.execute(text, values)
        return cursor.fetchall() if cursor.description else []


def respond(method, path):
    if time.monotonic() < WARM_AT:
        return "503 Service Unavailable", "warming up"
    if path == "/healthz":
        return "200 OK", "healthy"
    if method == "POST":
        number = int(path.rpartition("/")[2])
        query("insert into orders (number) values (%s)", number)
        if QUEUE is not None:
            with suppress(redis.RedisError):  # The worker also finds the orders that weren't queued.
                QUEUE.rpush("orders", number)
        return "200 OK", "stored"
    if path == "/orders":
        return "200 OK", " ".join(str(number) for (number,) in query("select number from orders"))
    query("select 1 from orders limit 1")
    return "200 OK", f"{VERSION} {KEY_DIGEST}"


def application(environ, start_response):
    try:
        status, text = respond(environ["REQUEST_METHOD"], environ["PATH_INFO"])
    except psycopg2.Error as error:
        sys.stderr.write(f"{error}\n")
        status, text = "500 Internal Server Error", "the database failed"
    start_response(status, [("Content-Type", "text/plain"), ("Content-Length", str(len(text)))])
    return [text.encode()]


def init():
    """Load settings into the cache. This fails until Redis accepts connections, and the restart policy retries it."""
    QUEUE.set("currency", "USD")


def migrate():
    query("create table if not exists orders (number bigint primary key, shipped boolean not null default false)")
    query("create index if not exists unshipped on orders (number) where not shipped")
    if FAULT == "migration":
        query("alter table ordres add column note text")


def work():
    while True:
        try:
            QUEUE.blpop("orders", 2)
            QUEUE.delete("orders")
            query("update orders set shipped = true where not shipped")
        except (psycopg2.Error, redis.RedisError) as error:
            sys.stderr.write(f"{error}\n")
        time.sleep(2)  # sleep: paces the worker


if __name__ == "__main__":
    {"init": init, "migrate": migrate, "work": work}[sys.argv[1]]()
elif FAULT == "crash":
    raise RuntimeError("the setting PAYMENT_URL is missing")
