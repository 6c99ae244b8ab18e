"""Saves the cluster's state before a manager is upgraded, because only a restore can undo the upgrade."""

from __future__ import annotations

import os
from pathlib import Path

from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.runtime.files import write_atomic
from swarmbus.kit.runtime.ids import SystemIds
from swarmbus.kit.runtime.paths import user_config_dir
from swarmbus.operations.cluster_backup.file import (
    NONINTERACTIVE_CHARS_MIN,
    PASSPHRASE_VARIABLE,
    SALT_BYTES,
    encrypt_backup,
)
from swarmbus.operations.context import Context

_PASSPHRASE_BYTES = 16


async def save_cluster_state(context: Context) -> None:
    """Write a new backup file, and print its path.

    The file has every secret of the cluster, so a generated passphrase is only printed, and never stored.
    """
    chosen = os.environ.get(PASSPHRASE_VARIABLE)
    if chosen and not (len(chosen) >= NONINTERACTIVE_CHARS_MIN and chosen.isprintable()):
        raise FailedPrecondition(
            f"no node was upgraded, because ${PASSPHRASE_VARIABLE} cannot protect the cluster's state: "
            f"use at least {NONINTERACTIVE_CHARS_MIN} printable characters, or unset it to get a generated passphrase"
        )
    ids, parts = SystemIds(), await context.client.backups.read()
    passphrase = chosen or ids.generate_secret("passphrase", _PASSPHRASE_BYTES).hex()
    path = Path(
        user_config_dir(), "upgrades", f"{parts[0].cluster_id}-{parts[0].version}-{ids.new('backup')[:6]}.backup"
    )
    try:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_atomic(path, encrypt_backup(parts, passphrase, ids.generate_secret("salt", SALT_BYTES)))
    except OSError as error:
        raise FailedPrecondition(
            f"no node was upgraded, because the cluster's state cannot be saved in {path.parent}: {error.strerror}; "
            "make that directory writable, or set XDG_CONFIG_HOME"
        ) from None
    key = f"in ${PASSPHRASE_VARIABLE}" if chosen else f"{passphrase}, which is stored nowhere"
    context.output.print_to_stderr(f"saved the cluster's state in {path}\nkeep its passphrase: {key}")
