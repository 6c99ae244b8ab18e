"""Builds small conda packages and wheels, and runtime images from them."""

from __future__ import annotations

import hashlib
import io
import json
import platform
import tarfile
from collections.abc import Mapping
from pathlib import Path

from swarmbus.kit.model.workloads.runtime_images import Runtime, RuntimeImage, RuntimePackage

PLACEHOLDER = "/opt/anaconda1anaconda2anaconda3"
"""The installer replaces this text with the runtime's path."""


class PackageDirectory:
    def __init__(self, directory: Path) -> None:
        directory.mkdir(exist_ok=True)
        self.directory = directory
        self.paths: dict[str, Path] = {}
        """The file of each package, by digest."""

    def add_file(self, file_name: str, content: bytes) -> RuntimePackage:
        digest = f"sha256:{hashlib.sha256(content).hexdigest()}"
        self.paths[digest] = self.directory / digest
        self.paths[digest].write_bytes(content)
        return RuntimePackage(file_name=file_name, digest=digest, size_bytes=len(content))

    def add_package(
        self, name: str, files: Mapping[str, str], links: Mapping[str, str] = {}, mode: int = 0o755
    ) -> RuntimePackage:
        index = {"name": name, "version": "1.0", "build": "0", "build_number": 0, "subdir": "linux-64", "depends": []}
        paths: list[dict[str, object]] = [{"_path": path, "path_type": "softlink"} for path in links]
        for path, text in files.items():
            patched = {"prefix_placeholder": PLACEHOLDER, "file_mode": "text"} if PLACEHOLDER in text else {}
            paths.append({"_path": path, "path_type": "hardlink", **patched})
        info = {
            "info/index.json": json.dumps(index),
            "info/paths.json": json.dumps({"paths": paths, "paths_version": 1}),
        }
        packed = io.BytesIO()
        with tarfile.open(fileobj=packed, mode="w:bz2") as archive:
            for path, text in {**info, **files}.items():
                member = tarfile.TarInfo(path)
                content = text.encode(errors="surrogateescape")
                member.size, member.mode = len(content), mode
                archive.addfile(member, io.BytesIO(content))
            for path, target in links.items():
                member = tarfile.TarInfo(path)
                member.type, member.linkname = tarfile.SYMTYPE, target
                archive.addfile(member)
        return self.add_file(f"{name}-1.0-0.tar.bz2", packed.getvalue())


def build_image(**runtimes: Runtime | RuntimePackage) -> RuntimeImage:
    """Return an image for this host's architecture."""
    named = {name: each if isinstance(each, Runtime) else Runtime(packages=(each,)) for name, each in runtimes.items()}
    return RuntimeImage(runtimes={platform.machine(): named})
