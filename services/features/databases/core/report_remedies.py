"""The remedies with commands that a database's tasks report. The leader builds them again to get the commands."""

from __future__ import annotations

from typing import NamedTuple

from swarmbus.kit.model.status.remedy import Placeholder, Remedy, suggest, swarmctl


class ReportRemedies(NamedTuple):
    mismatch: Remedy
    lagging: Remedy
    retry: Remedy
    failed_test: Remedy
    failed_storage: Remedy
    retained_wal: Remedy
    connections: Remedy
    long_transaction: Remedy
    wraparound: Remedy
    configuration: Remedy
    full_archive: Remedy
    long_history: Remedy
    shortened_history: Remedy


def build_report_remedies(name: str) -> ReportRemedies:
    archiver = f"{name}-archiver"
    logs = suggest("see ", swarmctl("logs", archiver))
    retry = suggest("the archiver retries automatically; ", logs)
    export = swarmctl("db export", name, "-o", Placeholder("FILE"))
    sessions = suggest(
        "list the sessions with ",
        swarmctl("db sessions", name),
        ", and end one with ",
        swarmctl("db sessions", name, "--end", Placeholder("ID")),
    )
    return ReportRemedies(
        connections=suggest("reduce the applications' connection pools; ", sessions),
        long_transaction=sessions,
        wraparound=suggest(
            "end the oldest transactions, and run VACUUM in ", swarmctl("db connect", name), "; ", sessions
        ),
        configuration=suggest("correct it with ", swarmctl("db update", name), " and --set, --unset, or --role-rm"),
        mismatch=suggest(
            "run ",
            swarmctl("db restore", name, "--as", Placeholder("NEW")),
            " to get the archive's data, or export the server's data and import it into a new database",
        ),
        lagging=suggest(f"check that {name} is running and that the archiver's node can reach it; ", logs),
        retry=retry,
        failed_test=suggest("run ", export, " to have another copy; ", retry),
        failed_storage=suggest("check the disk of the archiver's node; ", logs),
        full_archive=suggest(
            "free disk space on the archiver's node; ",
            swarmctl("db ls"),
            " lists the stopped databases from upgrades and promotions, which you may no longer need",
        ),
        shortened_history=suggest(
            "if the database has a remote copy from before the deletion, an admin can still restore that period with ",
            swarmctl("db restore", name, "--at", Placeholder("TIME"), "--as", Placeholder("NEW")),
        ),
        long_history=suggest(
            "free disk space on the archiver's node, or keep less history with ",
            swarmctl("db update", name, "--history", "1d"),
        ),
        retained_wal=suggest("run ", swarmctl("why", archiver), " to see why the archiver is behind"),
    )
