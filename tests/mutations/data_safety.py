"""Planted bugs that lose data. Each names the one test function that must detect it."""

from __future__ import annotations

from tests.mutations.planted import Planted


def _bug(file: str, description: str, before: str, after: str, test: str) -> Planted:
    return Planted(
        description=description, file=f"services/features/{file}", before=before, after=after, units=(f"tests/{test}",)
    )


DATA_SAFETY = (
    _bug(
        "databases/programs/archive/restore.py",
        "a restore ignores --at",
        "if self.plan.stop_at is not None:",
        "if False:",
        "process/databases/test_archive.py::test_archive_restores_exact_times_in_either_order",
    ),
    _bug(
        "databases/programs/archive/restore.py",
        "a truncated restore succeeds",
        "if parse_lsn(replay.lsn) < self.plan.min_lsn:",
        "if False:",
        "process/databases/test_archive.py::test_restore_fails_instead_of_omitting_damaged_or_missing_wal",
    ),
    _bug(
        "databases/programs/archive/restore.py",
        "a damaged base backup is accepted",
        "if check.process.returncode:",
        "if False:",
        "process/databases/test_archive.py::test_restore_test_runs_no_application_code_and_reports_damage",
    ),
    _bug(
        "databases/programs/server/volume.py",
        "two servers can lock one volume",
        "mode | fcntl.LOCK_NB",
        "fcntl.LOCK_SH | fcntl.LOCK_NB",
        "process/databases/test_postgres_server.py::test_second_server_does_not_start_on_volume_in_use",
    ),
    _bug(
        "databases/workflows/availability.py",
        "an outdated member becomes the single server",
        "return lease.last_holder_slot == FIRST_SLOT",
        "return True",
        "shell/databases/test_database_conversions.py"
        "::test_first_volume_starts_alone_only_when_its_member_was_last_primary",
    ),
)
