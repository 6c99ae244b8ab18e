"""Sends requests to the socket of a task with a lease, as the task would."""

from __future__ import annotations

import json
import socket
from pathlib import Path

import msgspec

from swarmbus.kit.model.workloads.leases import LeaseReply
from tests.support.waiting import scaled, wait_until


def send(path: Path, **request: object) -> LeaseReply:
    try:
        with socket.socket(socket.AF_UNIX) as connection:
            connection.settimeout(scaled(60))
            connection.connect(str(path))
            connection.sendall(json.dumps({"timeout_s": 20} | request).encode() + b"\n")
            with connection.makefile("rb") as lines:
                return msgspec.json.decode(lines.readline() or b'{"error": "closed"}', type=LeaseReply)
    except ConnectionError as error:
        return LeaseReply(error=str(error))


def wait_for_reply(path: Path, **request: object) -> LeaseReply:
    return (
        wait_until(lambda: None if (reply := send(path, **request)).error else reply, f"{request} gets a reply")
        or LeaseReply()
    )


def write_record(path: Path, record: str) -> None:
    def is_written() -> bool:
        send(path, action="write", record=record, record_version=wait_for_reply(path).record_version)
        return wait_for_reply(path).record == record

    wait_until(is_written, "the record is written")
