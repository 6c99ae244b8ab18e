"""Runs the programs of a database archiver's task without a cluster, as an unprivileged user."""

from __future__ import annotations

import subprocess
from contextlib import chdir
from pathlib import Path
from typing import Self

import msgspec

from swarmbus.features.databases import task_contract as contract
from swarmbus.features.databases.core.archive_manifest import Manifest, parse_lsn
from swarmbus.features.databases.programs.archive.requests import Request, send_request
from swarmbus.kit.model.workloads.task_reports import StatusWarning
from tests.support.components.database_server import PROGRAM, TIMEOUT_S, DatabaseServer, make_task_directory
from tests.support.waiting import wait_until


class DatabaseArchiver(DatabaseServer):
    """A task like a server's, whose volume is the archive. Leaving the ``with`` block stops the archiver."""

    def __init__(self, server: DatabaseServer) -> None:
        super().__init__(major=server.settings.major_version)
        self.volume = make_task_directory(self.directory / "the archive's 100%")
        self.server = server
        self.configure()

    def configure(self, **changes: object) -> None:
        """Set the settings for the next start."""
        settings = {"host": "127.0.0.1", "port": self.server.port, "major_version": self.settings.major_version}
        self.input["settings"] = contract.ArchiverSettings(name="shop", **settings | changes)
        self.variables = {contract.ARCHIVE_VARIABLE: str(self.volume)}

    def start(self) -> Self:
        (self.work_dir / contract.STATUS_FILE).unlink(missing_ok=True)
        with self._log.open("ab") as log:
            self.process = self.spawn(*PROGRAM, "archive", stdin=subprocess.DEVNULL, stdout=log, stderr=log)

        def has_status() -> bool:
            assert self.process.poll() is None, self.log
            return (self.work_dir / contract.STATUS_FILE).exists()

        wait_until(has_status, lambda: f"the archiver's status:\n{self.log}", TIMEOUT_S)
        return self

    def catch_up(self) -> str:
        """Wait until the archive can restore every commit so far, and return that WAL position."""
        return self.wait_for_position(self.server.query_as_superuser("select pg_logical_emit_message(true, '', '')"))

    def wait_for_position(self, position: str) -> str:
        """Send the request of ``wait-for-archive``, without the cost of starting that program."""
        with chdir(self.work_dir):
            send_request(Request(program=contract.Program.WAIT_FOR_ARCHIVE, lsn=parse_lsn(position)))
        return position

    def describe(self, archive: Path | None = None) -> contract.ArchiveSummary:
        variables = {contract.ARCHIVE_VARIABLE: str(archive or self.volume)}
        result = self.run(*PROGRAM, "describe-archive", variables=variables)
        assert result.returncode == 0, result.stderr.decode()
        return msgspec.json.decode(result.stdout, type=contract.ArchiveSummary)

    @property
    def manifest(self) -> Manifest:
        return msgspec.json.decode((self.volume / "archive.json").read_bytes(), type=Manifest)

    @property
    def summary(self) -> contract.ArchiveSummary:
        return msgspec.json.decode(self.status.facts[contract.ARCHIVE_FACT], type=contract.ArchiveSummary)

    def find_warning(self, code: str) -> StatusWarning | None:
        return next((warning for warning in self.status.warnings if warning.code == code), None)

    def wait_for_warning(self, code: str) -> StatusWarning:
        return wait_until(lambda: self.find_warning(code), lambda: f"the warning {code}:\n{self.log}", TIMEOUT_S)
