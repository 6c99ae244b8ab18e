"""Tags each remote copy of an archive with its restorable periods, and skips an archive that can't be restored."""

from __future__ import annotations

import os
import stat
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from swarmbus.features.databases.core.archive_manifest import MANIFEST_FILE, decode_manifest
from swarmbus.features.databases.core.remote_copies import format_periods_tag, parse_copy_tags
from swarmbus.features.databases.programs.archive.files import describe_archive
from swarmbus.features.databases.records import Engine
from swarmbus.features.databases.task_contract import Period
from swarmbus.features.volume_backups.programs.upload_plans import UploadPlan, UploadsPart
from swarmbus.features.volume_backups.records import EXTRA_TAGS, RESTIC_RUNTIME
from swarmbus.kit.errors import DataLoss
from swarmbus.kit.runtime.clock import SystemClock

_MANIFEST_BYTES_MAX: Final = 16 << 20
_SKIPPED: Final = UploadPlan(skip_reason="the archive has no complete base backup yet")


def _plan_upload(directory: Path, environment: Mapping[str, str]) -> UploadPlan | None:
    tags = parse_copy_tags(environment.get(EXTRA_TAGS, "").split(","))
    if tags is None or tags.engine is not Engine.POSTGRES:
        return None
    try:
        manifest = decode_manifest(_read_regular_file(directory / MANIFEST_FILE))
    except FileNotFoundError:
        return _SKIPPED
    if not manifest.backups:
        return _SKIPPED
    # The job runs as the node's user, so it must not give an operator's WAL to PostgreSQL's tools.
    if tags.is_confined:
        now = SystemClock().wall()
        estimate = Period(start=max(0.0, min(now, manifest.backups[0].finished_at)), end=now)
        return UploadPlan(tags=(format_periods_tag((estimate,)),))
    periods = describe_archive(Path(environment[f"SWARMBUS_RUNTIME_{RESTIC_RUNTIME.upper()}"]), directory).periods
    return UploadPlan(tags=(format_periods_tag(periods),)) if periods else _SKIPPED


def _read_regular_file(path: Path) -> bytes:
    with os.fdopen(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), "rb") as file:
        if not stat.S_ISREG(os.fstat(file.fileno()).st_mode):
            raise DataLoss(f"the archive's {path.name} is not a regular file")
        return file.read(_MANIFEST_BYTES_MAX)


PART: Final = UploadsPart(plan_upload=_plan_upload)
