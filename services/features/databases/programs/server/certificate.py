"""Lets PostgreSQL accept TLS, which many applications that were written for a hosting platform insist on."""

from __future__ import annotations

import os
from typing import Final

from swarmbus.features.databases.programs.server.task import ServerTask, run_tool

_FILE: Final = "server.pem"
_VALID_DAYS: Final = 1000 * 365


def set_up_tls(task: ServerTask) -> dict[str, str]:
    """Write a new self-signed certificate with its key, and return PostgreSQL's settings for them.

    The file isn't on the volume, so no backup or clone has the key. No client can verify the certificate, so it
    doesn't expire.
    """
    path = task.run_directory / _FILE
    # The package cryptography would stay in this process's memory. Some clients require version 3, and thus an extension.
    run_tool(
        task.runtime / "bin/openssl", "req", "-x509", "-config", os.devnull, "-subj", f"/CN={task.settings.name}",
        "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-noenc", "-addext", "basicConstraints=CA:FALSE",
        "-days", str(_VALID_DAYS), "-keyout", path, "-out", path,
    )  # fmt: skip  # related arguments share a line
    return {"ssl": "on", "ssl_cert_file": str(path), "ssl_key_file": str(path)}
