"""Tests for parsing volume backup destinations and retention policies."""

from __future__ import annotations

import pytest

from swarmbus.features.volume_backups.spec.destinations import (
    NodeDestination,
    S3Destination,
    SftpDestination,
    format_restic_repository,
    parse_destination,
    parse_retention,
)
from swarmbus.features.volume_backups.workflows.stack_plan import list_backup_volume_keys
from swarmbus.kit.errors import InvalidArgument
from swarmbus.operations.system_services import build_service_name
from swarmbus.spec.stack.file import StackFile, parse_stack_files


def test_destination_parses_node_directory_or_server() -> None:
    assert parse_destination("n4:/srv/backup/") == NodeDestination(node="n4", path="/srv/backup")
    assert parse_destination("sftp://bob@nas:2222/volume1/b") == SftpDestination(
        user="bob", host="nas", port=2222, path="/volume1/b"
    )
    assert parse_destination("s3://s3.example.com/shop") == S3Destination(server="https://s3.example.com", path="shop")
    assert parse_destination("s3:http://127.0.0.1:9000/shop/b") == S3Destination(
        server="http://127.0.0.1:9000", path="shop/b"
    )


@pytest.mark.parametrize(
    "text",
    [
        "",
        "/srv/backup",
        "n4",
        "n4:backup",
        "n4:/",
        "n4:/srv/../etc",
        "s3://host",
        "sftp://nas",
        "sftp://-oProxyCommand=x/d",
    ],
)
def test_invalid_destination_error_shows_examples(text: str) -> None:
    with pytest.raises(InvalidArgument, match="n4:/srv/backup"):
        parse_destination(text)


def test_each_volume_gets_own_restic_repository() -> None:
    sftp, s3 = parse_destination("sftp://bob@nas/backup"), parse_destination("s3://s3.example.com/shop")
    assert isinstance(sftp, SftpDestination)
    assert isinstance(s3, S3Destination)
    assert format_restic_repository(sftp, "data") == "sftp://bob@nas:22//backup/data"
    assert format_restic_repository(s3, "data") == "s3:https://s3.example.com/shop/data"


def test_retention_parses_days_weeks_months_and_years() -> None:
    assert parse_retention("7d, 4w,6m,3,2y,5h") == (
        "--keep-within=1d",
        "--keep-daily=7",
        "--keep-weekly=4",
        "--keep-monthly=6",
        "--keep-last=3",
        "--keep-yearly=2",
        "--keep-hourly=5",
    )
    for text in ("0d", "7x", "d"):
        with pytest.raises(InvalidArgument, match="7d,4w,6m"):
            parse_retention(text)


def test_backup_service_names_are_valid_and_unique_per_volume() -> None:
    assert build_service_name("backup", "data") == "backup-data"
    names = {build_service_name("backup", text) for text in ("a.b", "a-b", "a_b", "x" * 255, "x" * 254)}
    assert len(names) == 5
    assert all(len(name) <= 63 for name in names)


STACK = """
services:
  db: {image: postgres, deploy: {replicas: 2}, volumes: ["data:/data", "cache:/cache"]}
volumes:
  cache:
  data:
    name: "db-{{.Task.Slot}}"
    x-backup: {to: "n4:/srv/backup", keep: 7d, before: "pg_dump shop > /data/dump", secrets: {SSH_KEY: nas}}
"""


def stack(text: str) -> StackFile:
    return parse_stack_files([("stack.yaml", text)], "shop", {})


def test_stack_file_defines_volume_backups() -> None:
    file = stack(STACK)
    [backup] = file.list_volume_settings("x-backup")
    assert [key.name for key in list_backup_volume_keys(backup, file.services)] == ["db-1", "db-2"]
    assert backup.options.destination == NodeDestination(node="n4", path="/srv/backup")
    assert backup.options.given == {"SSH_KEY": "nas"}
    assert backup.options.schedule is not None
    assert backup.options.schedule.cron == "0 3 * * *"


@pytest.mark.parametrize(
    ("options", "expected_error"),
    [
        ("{keep: 7d}", "must specify a destination"),
        ("{to: here}", "is not a valid backup destination"),
        ("{to: 'n1:/b', schedule: often}", "x-backup.schedule"),
        ("{to: 'n1:/b', stop: true, before: x}", "a command can't run in them"),
        ("{to: 'n1:/b', when: now}", "x-backup.when"),
    ],
)
def test_invalid_x_backup_error_includes_line_number(options: str, expected_error: str) -> None:
    text = f"services: {{db: {{image: x, volumes: ['data:/d']}}}}\nvolumes:\n  data: {{x-backup: {options}}}\n"
    with pytest.raises(InvalidArgument, match=expected_error) as caught:
        stack(text)
    assert "stack.yaml:3" in caught.value.problems[0].path
