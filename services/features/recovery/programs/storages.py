"""Opens the files of a destination without restic."""

from __future__ import annotations

from typing import Protocol

from swarmbus.features.volume_backups.programs.restic import ResticRepository, decode_path
from swarmbus.features.volume_backups.spec.destinations import S3Destination, SftpDestination


class Storage(Protocol):
    """The files below one cluster's directory at the destination. Every method raises OSError."""

    def list_files(self, directory: str) -> dict[str, int]:
        """Return the size of each file in a directory and its subdirectories, by name."""

    def measure(self, path: str) -> int: ...

    def read(self, path: str, start: int = 0, length: int = 0) -> bytes: ...

    def write(self, path: str, content: bytes) -> None: ...

    def delete(self, path: str) -> None: ...

    def close(self) -> None: ...


def open_storage(direct: ResticRepository) -> Storage:
    """Load only the library that the destination needs."""
    if isinstance(direct.destination, SftpDestination):
        from swarmbus.features.recovery.programs.sftp_storage import SftpStorage  # noqa: PLC0415

        return SftpStorage(decode_path(direct.destination), direct.build_ssh_command(), direct.environment)
    from swarmbus.features.recovery.programs.s3_storage import S3Storage  # noqa: PLC0415

    assert isinstance(direct.destination, S3Destination), "a cluster's backups aren't on one of its nodes"
    return S3Storage(direct.destination, direct.environment)
