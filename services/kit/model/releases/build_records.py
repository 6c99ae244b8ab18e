"""Build records: the log and the selected versions of an image, or the log of a stack's last failed build.

The leader never decompresses a record. An operator may have written it, so readers limit and check its contents.
"""

from __future__ import annotations

import re
import zlib
from collections.abc import Iterable, Mapping
from typing import Final

import msgspec

from swarmbus.kit.model.releases.build_log import LOG_LENGTH_MAX, mask_secrets, shorten_log
from swarmbus.kit.model.value import Value

PACKED_BYTES_MAX: Final = 48 << 10
"""The size limit of a log after compression, and that of the versions."""
_PACKED_LOG_BYTES: Final = 16 << 10
"""The size to which a log is shortened, because every manager has it in memory and in each snapshot."""
_PIN_KEY: Final = re.compile(r"[\w ().,+-]+#\w+", re.ASCII)
_PIN_VALUE: Final = re.compile(r"[\w .+!=-]*", re.ASCII)


class BuildVariables(Value):
    """The variables that determine an image. Only users who may read their values can read this."""

    digests: dict[str, str] = {}
    """The digest of each variable's value, or an empty string if it wasn't set."""
    prefixes: tuple[str, ...] = ()
    """Any other variable whose name starts with one of these wasn't set, and would change the image."""
    secrets: tuple[str, ...] = ()
    """The names of the build secrets, which the next build needs too."""
    arguments: dict[str, str] = {}
    """The digest of each of the stack file's ``build.args``."""


class BuildRecord(Value):
    digest: str = ""
    """The digest of the image, or empty if the build failed."""
    packed_log: bytes = b""
    packed_pins: bytes = b""
    is_trusted: bool = False
    """Whether no operator can have influenced the versions."""
    after_release: int = 0
    """The stack's latest release when the leader stored the record, or 0."""
    input_digest: str = ""
    """The digest of the files and settings from which the image was last built, if they are known."""
    variables: BuildVariables | None = None
    """None if they are unknown."""

    def unpack_log(self) -> str:
        return mask_secrets(_decompress(self.packed_log).decode(errors="replace"))

    def unpack_pins(self) -> dict[str, str]:
        try:
            pins = msgspec.json.decode(_decompress(self.packed_pins), type=dict[str, str])
        except msgspec.DecodeError, UnicodeError:
            return {}
        return {key: value for key, value in pins.items() if _PIN_KEY.fullmatch(key) and _PIN_VALUE.fullmatch(value)}


def pack_build(
    digest: str, log: str, pins: Mapping[str, str], *, is_trusted: bool = False, input_digest: str = ""
) -> BuildRecord:
    while len(packed := zlib.compress(log.encode())) > _PACKED_LOG_BYTES:
        log = shorten_log(log, len(log) - 1)
    packed_pins = zlib.compress(msgspec.json.encode(dict(pins), order="sorted"))
    return BuildRecord(
        digest=digest, packed_log=packed, packed_pins=packed_pins, is_trusted=is_trusted, input_digest=input_digest
    )


def format_builds(records: Iterable[BuildRecord], images: Mapping[str, str]) -> str:
    """Return the log and the versions of each image's first build. ``images`` is keyed by service name."""
    sections: dict[str, str] = {}
    for record in records:
        names = ", ".join(name for name, image in images.items() if image.endswith(f"@{record.digest}"))
        versions = dict.fromkeys(
            f"versions of {key.partition('#')[0]}:\n"
            + "".join(f"  {' '.join(x.split('=')[:3])}\n" for x in value.split())
            for key, value in record.unpack_pins().items()
        )
        title = f"build of {names}" if record.digest else "failed build"
        sections.setdefault(record.digest, f"{title}:\n{record.unpack_log()}{''.join(versions)}")
    return "\n".join(sections.values())


def _decompress(packed: bytes) -> bytes:
    try:
        return zlib.decompressobj().decompress(packed, 4 * LOG_LENGTH_MAX)
    except zlib.error:
        return b""
