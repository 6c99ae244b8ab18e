"""A conda channel in a directory, whose index lists the bundled packages of an engine under other versions."""

from __future__ import annotations

import json
from pathlib import Path

from swarmbus.features.databases.records import Engine
from swarmbus.features.databases.runtimes.catalog import ENGINE_VERSIONS, read_lock
from swarmbus.operations.packages.locks import WHEEL_SOURCE


def write_channel(directory: Path, engine: Engine, versions: dict[str, str]) -> str:
    """Write the index for x86_64 and Arm, and return its URL. An empty version omits a package."""
    bundled = [x for x in read_lock(engine, ENGINE_VERSIONS[engine][0])["x86_64"].packages if x.source != WHEEL_SOURCE]
    listed = [each for each in bundled if versions.get(each.name) != ""]
    portable = [each for each in listed if each.name != "nss_wrapper"]
    for subdirectory, packages in {"linux-64": listed, "linux-aarch64": portable, "noarch": []}.items():
        records = {
            each.file_name: {
                "name": each.name,
                "version": versions.get(each.name, each.version),
                "build": "0",
                "build_number": 0,
                "subdir": subdirectory,
                "sha256": each.sha256,
                "size": each.size_bytes,
                "depends": [other.name for other in portable if each.name == "restic" != other.name],
            }
            for each in packages
        }
        index = {
            "packages": {name: each for name, each in records.items() if not name.endswith(".conda")},
            "packages.conda": {name: each for name, each in records.items() if name.endswith(".conda")},
        }
        (directory / subdirectory).mkdir(parents=True, exist_ok=True)
        (directory / subdirectory / "repodata.json").write_text(json.dumps(index))
    return directory.as_uri()
