"""Names the problems in ``HintScope.offered``. Releases store these values, so they can't change."""

from __future__ import annotations

from enum import StrEnum


class Fixable(StrEnum):
    """A problem that ``deploy --setup`` can fix."""

    HOST = "rejects_host"
    DEBUG = "debug"
    KEY = "weak_key"
    POSTGRES = "postgres"
    REDIS = "redis"
