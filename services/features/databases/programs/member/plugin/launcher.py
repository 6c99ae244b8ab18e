"""Runs Patroni with the swarmbus plugin: CONFIG_FILE

Standard input is a socket to the member's program, which gets the time until which this member may be the primary.

Patroni has no interface for plugins. It finds stores only in its own directory, which is read-only here, and it creates
its other parts by name. So this script replaces those names with subclasses before Patroni starts. That depends on
Patroni's internals, which is why the lock files pin one version, and why this script rejects any other. A service keeps
its runtime when its nodes are upgraded, so a release that locks a later Patroni must still accept this one.
"""

import importlib.util
import sys
from pathlib import Path
from typing import Any, Final

PATRONI_VERSION: Final = "4.1.6"


def _import_swarmbus() -> None:
    """Make swarmbus importable without its parent directory, which has packages for another version of Python."""
    spec = importlib.util.spec_from_file_location("swarmbus", Path(__file__).parents[5] / "__init__.py")
    assert spec is not None, "the path is that of a Python file"
    sys.modules["swarmbus"] = importlib.util.module_from_spec(spec)


def _main(config_file: str) -> None:
    # Patroni imports this script again in a helper process for each start of PostgreSQL, which needs none of this.
    from patroni import __main__, dcs, postgresql, version  # noqa: PLC0415

    if version.__version__ != PATRONI_VERSION:
        sys.exit(f"error: this swarmbus needs Patroni {PATRONI_VERSION}, but the runtime has {version.__version__}")
    _import_swarmbus()
    from swarmbus.features.databases.programs.member.plugin import lease_store, safeguards  # noqa: PLC0415

    dcs.get_dcs = lease_store.LeaseStore
    # This import fails unless it follows that of patroni.postgresql.
    ha: Any = importlib.import_module("patroni.ha")
    ha.Ha = safeguards.MemberHa
    ha.Rewind = safeguards.MemberRewind
    postgresql.Postgresql = safeguards.MemberPostgresql
    postgresql.ConfigHandler = safeguards.MemberConfigHandler
    # Writes pause during a switchover, in which Patroni waits for this interval twice.
    postgresql.STOP_POLLING_INTERVAL = 0.1
    safeguards.limit_repeated_logs()
    __main__.patroni_main(config_file)


if __name__ == "__main__":
    _main(*sys.argv[1:])
