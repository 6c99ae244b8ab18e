"""A to-do list in PostgreSQL. GET lists the items, and POST adds one."""

import os

import psycopg

DATABASE_URL = os.environ["DATABASE_URL"]

with psycopg.connect(DATABASE_URL) as database:
    database.execute("CREATE TABLE IF NOT EXISTS todos (id serial PRIMARY KEY, title text NOT NULL)")


def app(request, start_response):
    with psycopg.connect(DATABASE_URL) as database:
        if request["REQUEST_METHOD"] == "POST":
            database.execute("INSERT INTO todos (title) VALUES (%s)", [request["wsgi.input"].read().decode()])
        rows = database.execute("SELECT id, title FROM todos ORDER BY id").fetchall()
    start_response("200 OK", [("Content-Type", "text/plain; charset=utf-8")])
    return [f"{number}. {title}\n".encode() for number, title in rows]
