"""The program of every service in ``stacks``. It runs in a container, with the arguments ``SERVICE STEP...``.

The steps run in order. After the last one, the task is ready: it creates /tmp/ready, sends its name and version to the
test, and keeps that connection open for as long as it runs.

    sleep=SECONDS        takes this long
    need=HOST:PORT       exits with code 1 unless the port accepts a connection
    await=HOST:PORT      waits until the port accepts a connection
    crash-once=PATH      creates the file and exits with code 1, unless the file exists
    version=PATH         reads its version from a config or secret, instead of from the image
    http=PORT[:STATUS]   responds with status 503 until the task is ready, and then with this status
    tcp=PORT             greets each client, like MySQL or ssh
    rpc=PORT             responds only to its own protocol, like FastCGI or PostgreSQL
    udp=PORT             responds to each datagram
    exit                 exits with code 0 after its report, and never passes a health check

Each response of a ready task contains ``version N``.
"""

import os
import signal
import socket
import sys
import threading
import time
from contextlib import suppress

READY = "/tmp/ready"
state = {"version": os.environ["VERSION"]}


def describe() -> bytes:
    return f"version {state['version']}\n".encode() if os.path.exists(READY) else b"starting\n"


def respond(connection: socket.socket, protocol: str, status: str) -> None:
    with suppress(OSError), connection, connection.makefile("rb") as lines:
        if protocol == "http":
            while lines.readline().strip():
                pass
            connection.sendall(f"HTTP/1.0 {status if os.path.exists(READY) else 503} Status\r\n\r\n".encode())
        if protocol != "rpc" or b"version\n" in lines:
            connection.sendall(describe())


def serve_connections(listener: socket.socket, protocol: str, status: str) -> None:
    while True:
        threading.Thread(target=respond, args=(listener.accept()[0], protocol, status), daemon=True).start()


def serve_datagrams(port: int) -> None:
    with socket.socket(type=socket.SOCK_DGRAM) as listener:
        listener.bind(("", port))
        while True:
            _, client = listener.recvfrom(100)
            listener.sendto(describe(), client)


def connect(address: str) -> socket.socket | None:
    host, _, port = address.partition(":")
    try:
        return socket.create_connection((host, int(port)), 3)
    except OSError:
        return None


def is_listening(address: str) -> bool:
    if connection := connect(address):
        connection.close()
    return connection is not None


def run_step(step: str, value: str) -> None:
    match step:
        case "sleep":
            time.sleep(float(value))
        case "need" | "await":
            while not is_listening(value):
                if step == "need":
                    sys.exit(f"cannot connect to {value}")
                time.sleep(1)
        case "crash-once":
            if not os.path.exists(value):
                os.mknod(value)
                sys.exit("the database is not ready")
        case "version":
            with open(value) as file:
                state["version"] = file.read().strip()
        case "http" | "tcp" | "rpc":
            port, _, status = value.partition(":")
            listener = socket.create_server(("", int(port)))
            threading.Thread(target=serve_connections, args=(listener, step, status or "200"), daemon=True).start()
        case "udp":
            threading.Thread(target=serve_datagrams, args=(int(value),), daemon=True).start()
        case _:
            assert step == "exit", f"unknown step {step!r}"


def main(service: str, *steps: str) -> None:
    signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
    for each in steps:
        step, _, value = each.partition("=")
        run_step(step, value)
    if "exit" not in steps:
        os.mknod(READY)
    while not (test := connect(os.environ["TEST_ADDRESS"])):
        time.sleep(1)
    test.sendall(f"{service} {state['version']}\n".encode())
    if "exit" not in steps:
        threading.Event().wait()


if __name__ == "__main__":
    main(*sys.argv[1:])
