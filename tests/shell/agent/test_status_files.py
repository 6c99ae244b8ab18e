"""A status command that only prints one of the task's own files starts no process."""

from __future__ import annotations

import asyncio
import os

import pytest

from swarmbus.agent.shell.status_commands import read_printed_file
from swarmbus.kit.model.workloads.task_reports import REPORT_BYTES_MAX


class Controller:
    def __init__(self, directory):
        self.directory = directory

    def get_work_directory(self):
        return self.directory


def read(directory, command="cat status.json"):
    return asyncio.run(read_printed_file(Controller(directory), command))


def test_regular_file_is_read_up_to_one_byte_over_limit(tmp_path):
    (tmp_path / "status.json").write_bytes(b"x" * 2 * REPORT_BYTES_MAX)
    assert read(tmp_path) == b"x" * (REPORT_BYTES_MAX + 1)


@pytest.mark.parametrize("command", ["cat ../secret", "cat {}/secret", "cat status.json | jq .", "cat status.json\nid"])
def test_other_commands_run_in_task(tmp_path, command):
    (tmp_path / "work").mkdir()
    for name in ("secret", "work/status.json"):
        (tmp_path / name).write_text("{}")
    assert read(tmp_path / "work", command.format(tmp_path)) == b""


@pytest.mark.parametrize("create", [os.symlink, os.link, lambda _, x: os.mkfifo(x), lambda _, x: x.mkdir()])
def test_links_and_special_files_are_not_read_by_agent(tmp_path, create):
    (tmp_path / "secret").write_text("{}")
    create(tmp_path / "secret", tmp_path / "status.json")
    assert read(tmp_path) == b""
