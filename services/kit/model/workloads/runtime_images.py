"""Defines runtime images, which carry installable software for native processes instead of an application's files.

A *runtime* is a set of conda packages and pure Python wheels. A node installs each runtime once, and all tasks whose
images have that runtime share it read-only. Each layer of a runtime image is one unchanged package file, so images share
their common packages, and an image's digest follows from the packages' digests and sizes alone.

Invariants:

- The image's name identifies a runtime image, so the scheduler can avoid nodes that can't install it.
- Stored images contain these types. A field is never renamed or removed, and a new field needs a default.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping
from typing import Annotated, Final

import msgspec

from swarmbus.kit.model.specs import TaskSpec
from swarmbus.kit.model.syntax.image_names import find_image_stack, is_in_builtin_registry, split_image
from swarmbus.kit.model.value import Value
from swarmbus.kit.model.workloads.image_manifests import BlobDescriptor, compute_digest, encode_manifest

RUNTIME_NAMESPACE: Final = "swarmbus-runtimes"
"""The directory of a runtime image's repository, after the stack's name if there is one."""
RUNTIMES_MAX: Final = 8
PACKAGES_MAX: Final = 500
APPENDED_FILES_MAX: Final = 32
WHEEL_SUFFIX: Final = "-none-any.whl"
_VARIABLE_PREFIX: Final = "SWARMBUS_RUNTIME_"
_FILE_NAME: Final = rf"\A[A-Za-z0-9_][A-Za-z0-9_.+!-]{{0,199}}(\.conda|\.tar\.bz2|{re.escape(WHEEL_SUFFIX)})\Z"

RuntimeName = Annotated[str, msgspec.Meta(pattern=r"\A[a-z][a-z0-9_]{0,31}\Z")]


class RuntimePackage(Value):
    file_name: Annotated[str, msgspec.Meta(pattern=_FILE_NAME)]
    digest: Annotated[str, msgspec.Meta(pattern=r"\Asha256:[0-9a-f]{64}\Z")]
    size_bytes: Annotated[int, msgspec.Meta(ge=0, le=1 << 40)]


class Runtime(Value):
    packages: Annotated[tuple[RuntimePackage, ...], msgspec.Meta(min_length=1, max_length=PACKAGES_MAX)]
    glibc: tuple[int, int] = (2, 17)
    """The oldest version of glibc that the packages work with."""
    appended: Annotated[dict[str, str], msgspec.Meta(max_length=APPENDED_FILES_MAX)] = {}
    """Text to append to installed files, by their relative paths, for settings that a program reads only from there."""


NamedRuntimes = Annotated[dict[RuntimeName, Runtime], msgspec.Meta(min_length=1, max_length=RUNTIMES_MAX)]


class RuntimeImage(Value):
    """The part of a runtime image's config that nodes read. Decoding checks the limits of its fields."""

    runtimes: dict[str, NamedRuntimes]
    """The runtimes for each architecture, such as x86_64."""

    def list_packages(self) -> tuple[RuntimePackage, ...]:
        """Return the image's layers, in order."""
        return tuple({each.digest: each for each in self._walk_packages()}.values())

    def encode_config(self) -> bytes:
        rootfs = {"type": "layers", "diff_ids": [each.digest for each in self.list_packages()]}
        return json.dumps({"runtimes": msgspec.to_builtins(self.runtimes), "rootfs": rootfs}, sort_keys=True).encode()

    def compute_id(self) -> str:
        """Return the digest of the image's config."""
        return compute_digest(self.encode_config())

    def compute_digest(self) -> str:
        """Return the digest that an image store gives the image's manifest."""
        config = self.encode_config()
        layers = [BlobDescriptor(each.digest, each.size_bytes) for each in self.list_packages()]
        return compute_digest(encode_manifest(BlobDescriptor(compute_digest(config), len(config)), layers))

    def _walk_packages(self) -> Iterator[RuntimePackage]:
        for architecture in sorted(self.runtimes):
            for name in sorted(self.runtimes[architecture]):
                yield from self.runtimes[architecture][name].packages


def is_runtime_image(image: str) -> bool:
    if RUNTIME_NAMESPACE not in image or not is_in_builtin_registry(image):
        return False
    directories = split_image(image)[0].split("/")[2 if find_image_stack(image) else 1 : -1]
    return directories == [RUNTIME_NAMESPACE]


def needs_runtimes(task: TaskSpec) -> bool:
    return task.driver == "process" and is_runtime_image(task.container.image)


def build_runtime_env_vars(paths: Mapping[str, object]) -> dict[str, str]:
    """Return a variable with the path of each runtime, such as SWARMBUS_RUNTIME_TOOLS."""
    return {f"{_VARIABLE_PREFIX}{name.upper()}": str(path) for name, path in paths.items()}
