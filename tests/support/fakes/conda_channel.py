"""A conda channel in a directory."""

from __future__ import annotations

import hashlib
import io
import json
import tarfile
from collections.abc import Mapping
from pathlib import Path

from swarmbus.operations.packages.solver import SUBDIRECTORIES


def create_channel(channel: Path) -> Path:
    for name in ("noarch", *SUBDIRECTORIES.values()):
        (channel / name).mkdir(parents=True)
        (channel / name / "repodata.json").write_text('{"packages": {}}')
    return channel


def write_archive(path: Path, files: Mapping[str, str]) -> Path:
    with tarfile.open(path, f"w:{path.suffix[1:]}") as archive:
        for name, text in files.items():
            member = tarfile.TarInfo(name)
            member.mode, member.size = 0o755, len(text)
            archive.addfile(member, io.BytesIO(text.encode()))
    return path


def publish(channel: Path, architecture: str, name: str, version: str, files: Mapping[str, str], *depends: str) -> None:
    directory = channel / SUBDIRECTORIES.get(architecture, architecture)
    add_to_index(write_archive(directory / f"{name}-{version}-0.tar.bz2", files), name, version, *depends)


def add_to_index(path: Path, name: str, version: str, *depends: str) -> None:
    directory = path.parent
    index = json.loads((directory / "repodata.json").read_text())
    record = {"name": name, "version": version, "build": "0", "build_number": 0, "subdir": directory.name}
    record |= {"depends": depends, "timestamp": 1_600_000_000_000 + 1000 * len(index["packages"])}
    content = path.read_bytes()
    packages = index.setdefault("packages.conda" if path.suffix == ".conda" else "packages", {})
    packages[path.name] = record | {"size": len(content), "sha256": hashlib.sha256(content).hexdigest()}
    (directory / "repodata.json").write_text(json.dumps(index))
