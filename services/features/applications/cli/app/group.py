"""``swarmctl app``: manages deployed applications."""

from __future__ import annotations

from swarmbus.features.applications.cli.app import allow_dockerfile, domain, info, processes, promote, remove, share

COMMANDS = (
    *info.COMMANDS,
    *processes.COMMANDS,
    *domain.COMMANDS,
    *promote.COMMANDS,
    *share.COMMANDS,
    *allow_dockerfile.COMMANDS,
    *remove.COMMANDS,
)
