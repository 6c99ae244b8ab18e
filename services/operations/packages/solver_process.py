"""Solves conda package specs. Reads a JSON request from standard input, and prints the package records as JSON.

``solver.py`` runs this file as a script, because py-rattler can crash at exit. It imports nothing from swarmbus.
"""

import asyncio
import json
import os
import sys
from pathlib import Path
from typing import Any

UNSOLVABLE_EXIT_CODE = 3


async def _solve(request: dict[str, Any]) -> list[dict[str, object]]:
    import rattler  # noqa: PLC0415 - solver.py imports this module too

    host = [
        rattler.GenericVirtualPackage(rattler.PackageName(name), rattler.Version(version), rattler.BuildString(build))
        for name, text in request["host"].items()
        for version, build, *_ in [f"{text}=0".split("=")]
    ]
    records = await rattler.solve(
        [request["channel"]],
        request["specs"],
        gateway=rattler.Gateway(Path(request["cache"])),
        platforms=[request["subdirectory"], "noarch"],
        virtual_packages=host,
        constraints=request["constraints"],
    )
    return [
        {
            "name": each.name.normalized,
            "version": str(each.version),
            "source": each.subdir,
            "file_name": each.file_name,
            "sha256": each.sha256.hex() if each.sha256 else None,
            "size_bytes": each.size,
            "depends": each.depends,
        }
        for each in sorted(records, key=lambda x: (x.timestamp.timestamp() if x.timestamp else 0, x.file_name))
    ]


def _main() -> int:
    request = json.load(sys.stdin)
    sys.path[:] = request["path"]
    try:
        json.dump(asyncio.run(_solve(request)), sys.stdout)
    except Exception as error:  # noqa: BLE001 - the errors of py-rattler have no common base class
        sys.stderr.write(f"{str(error).strip() or type(error).__name__}\n")
        return UNSOLVABLE_EXIT_CODE if type(error).__name__ in {"SolverError", "InvalidMatchSpecError"} else 1
    finally:
        sys.stdout.flush()
        sys.stderr.flush()
    return 0


if __name__ == "__main__":
    os._exit(_main())
