"""Tests for parsing volume backup destinations and retention policies."""

from __future__ import annotations

import pytest

from swarmbus.features.volume_backups.spec.destinations import (
    NodeDestination,
    format_restic_repository,
    hide_destination,
    parse_destination,
    parse_retention,
)
from swarmbus.features.volume_backups.workflows.stack_plan import list_backup_volume_keys
from swarmbus.kit.errors import InvalidArgument
from swarmbus.operations.system_services import build_service_name
from swarmbus.spec.stack.file import StackFile, parse_stack_files


@pytest.mark.parametrize("node", ["n4", "s3", "sftp"])
def test_destination_parses_directory_on_node(node: str) -> None:
    assert parse_destination(f"{node}:/srv/backup/") == NodeDestination(node=node, path="/srv/backup")
    assert parse_destination(f"{node}:@volume") == NodeDestination(node=node, path="@volume")


@pytest.mark.parametrize(
    ("text", "repository"),
    [
        ("sftp://bob@nas:2222/volume1/b", "sftp://bob@nas:2222//volume1/b"),
        ("sftp://bob@nas/.b", "sftp://bob@nas:22//.b"),
        ("sftp://bob@nas/~/b", "sftp://bob@nas:22/b"),
        ("ssh://bob@[::1]:23/./b", "sftp://bob@[::1]:23/b"),
        ("sftp:bob@corp@nas:b", "sftp://bob@corp@nas:22/b"),
        ("sftp:nas:~/b", "sftp://nas:22/b"),
        ("bob@nas:/b", "sftp://bob@nas:22//b"),
        ("s3://eu.s3.example.com/shop", "s3:https://eu.s3.example.com/shop"),
        ("s3:http://127.0.0.1:9000/shop/b", "s3:http://127.0.0.1:9000/shop/b"),
        ("s3:s3.dualstack.us-east-1.amazonaws.com/shop", "s3:https://s3.dualstack.us-east-1.amazonaws.com/shop"),
        ("https://fsn1.your-objectstorage.com/shop", "s3:https://fsn1.your-objectstorage.com/shop"),
        ("https://shop.fra1.digitaloceanspaces.com", "s3:https://fra1.digitaloceanspaces.com/shop"),
        ("s3://my.s3.s3.amazonaws.com/b", "s3:https://s3.amazonaws.com/my.s3/b"),
        ("s3://shop.s3.fr-par.scw.cloud/b", "s3:https://s3.fr-par.scw.cloud/shop/b"),
    ],
)
def test_destination_becomes_restic_repository_also_with_appended_directory(text: str, repository: str) -> None:
    for suffix in ("", "/cluster"):
        destination = parse_destination(text + suffix)
        assert not isinstance(destination, NodeDestination)
        assert format_restic_repository(destination, "data") == f"{repository}{suffix}/data"
        assert hide_destination(f"open {text}{suffix} {repository}/data", text + suffix) == "open" + " DESTINATION" * 2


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
        "s3:https://host",
        "https://id:secret@host/shop",
        "sftp://nas",
        "bob@nas:",
        "bob@nas:23/b",
        "sftp:bob:secret@nas:b",
        "bob@-oProxyCommand=x:d",
        "sftp://-oProxyCommand=x/d",
    ],
)
def test_invalid_destination_error_shows_examples(text: str) -> None:
    with pytest.raises(InvalidArgument, match="n4:/srv/backup"):
        parse_destination(text)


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
