"""Checks that only the listed files depend on the wording of swarmbus's own messages. Other code uses fields."""

from __future__ import annotations

import re

import pytest

from tests.support.paths import ROOT

_MESSAGE = r"(?:\b(?:message|reason|remedy|mend|hint|notice|warning|waits_for|about|why)\b|str\(error\))"
_WORDING = r"""\(?(?:f?"[^"\n]*[a-zA-Z]{2}[^"\n]*"|\b_?[A-Z][A-Z_]+\b|/[^/\n]*[a-z]{2})"""
_METHOD = r"\.(?:starts[wW]ith|ends[wW]ith|replace|r?partition|r?split|remove(?:pre|suf)fix|includes|match)\("
_PARSING = re.compile(
    rf"{_MESSAGE}{_METHOD}{_WORDING}"
    rf"|{_WORDING} (?:not )?in (?:\w+\.)*{_MESSAGE}"
    rf"|\.(?:search|match|fullmatch|findall|sub|exec|test)\((?:.*, )?(?:\w+\.)*{_MESSAGE}\)"
    rf"""|(?:{_METHOD}|compile\w*\()\(?r?f?["/][`(]*(?:swarmctl |warning)"""
    r"|/\^\(?warning|compile\w*\(.*swarmctl\|"
)
_CANDIDATE = re.compile(
    r"[wW]ith\(|replace\(|partition\(|split\(|fix\(|includes|match|search|findall|sub\(|exec\(|test\(|compile|[\"A-Z] (?:not )?in "
)

OTHER_PROGRAMS = {
    "agent/drivers/docker/devices.py",
    "agent/drivers/docker/images.py",
    "agent/drivers/docker/owned_images.py",
    "agent/drivers/docker/task.py",
    "cli/doctor/sandbox.py",
    "cli/framework/parser.py",
    "features/applications/git/follow/remote.py",
    "features/applications/cluster_builds/dockerfile/buildah.py",
    "features/databases/programs/member/plugin/safeguards.py",
    "features/databases/workflows/downloads.py",
    "features/recovery/programs/permissions.py",
    "features/swarm_migration/workflows/source.py",
    "operations/packages/downloads.py",
    "web/dashboard/api.js",
}
"""The files that read the messages of Docker, restic, argparse, and others."""
NOT_MESSAGES = {"raft/member/member.py", "supervisor/settings_subprocess.py"}
"""The files in which ``message`` is a dictionary."""
PREVIOUS_RELEASE = "kit/model/previous_release/"
"""The directory that reads what the previous release stores or sends only as text."""
EXCEPTIONS = {
    "operations/upgrade/hosts.py": "reads the failure of a script on a host, which is only a sentence",
    "kit/model/status/status_text.py": "compares and selects messages for display",
    "features/volume_backups/task_messages.py": "reads a backup task's report of live database files",
    "features/databases/previous_release.py": "reads the error of a server that an earlier release started",
    "web/dashboard/format.js": "finds the warnings in a command's output",
    "kit/model/status/short_references.py": "shortens IDs in any printed line, except in commands",
    "web/dashboard/views.js": "drops the verb of a node's issue",
}


def is_parsing(line: str) -> bool:
    return bool(_CANDIDATE.search(line) and _PARSING.search(line))


def test_only_listed_files_parse_messages() -> None:
    source = ROOT / "services"
    paths = (each for each in source.rglob("*") if each.suffix in {".py", ".js"})
    found = {str(each.relative_to(source)) for each in paths if any(map(is_parsing, each.read_text().splitlines()))}
    found = {each for each in found if not each.startswith(PREVIOUS_RELEASE)}
    assert found == {*OTHER_PROGRAMS, *NOT_MESSAGES, *EXCEPTIONS}


@pytest.mark.parametrize(
    "line",
    [
        'if "is used by" in str(error):',
        "task.reason.endswith(SUFFIX)",
        're.compile(r"`(swarmctl env set) APP")',
        "/rollback (.+)/.exec(mend)",
    ],
)
def test_parsing_of_message_is_detected(line: str) -> None:
    assert is_parsing(line)
