"""The data keys that encrypt the log and snapshots, newest first. New files are encrypted with the newest key.

The keys are stored in a file in the state directory that only its owner can read. While autolock is enabled, that file
is itself encrypted with the unlock key, which the supervisor passes on after the user has entered it.

Invariants:

- Once autolock is enabled, a key that was stored unencrypted is never used to encrypt new data.
- A key is discarded only when no file is encrypted with it anymore.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from swarmbus.kit.errors import FailedPrecondition, PermissionDenied
from swarmbus.kit.lifecycle.app import Node
from swarmbus.kit.runtime.encrypted_key_file import (
    KEY_BYTES,
    KEYS_MAX,
    NONCE_BYTES,
    decrypt_keys,
    encrypt_keys,
    is_encrypted,
    parse_plaintext_keys,
)
from swarmbus.kit.runtime.files import REAL_DISK, DurableFileSystem
from swarmbus.kit.runtime.log import Log
from swarmbus.raft.shell.run_loop import Driver
from swarmbus.raft.shell.snapshots import RaftSnapshotStore


class DataKeyFile:
    """The data keys in a file, which is created if it doesn't exist."""

    def __init__(
        self,
        path: Path,
        entropy: Callable[[int], bytes],
        disk: DurableFileSystem = REAL_DISK,
        *,
        unlock_keys: tuple[bytes, ...] = (),
    ) -> None:
        """``unlock_keys`` are the keys that the file may be encrypted with, newest first.

        A new file uses the newest.
        """
        self._disk = disk
        self._path = path
        self._entropy = entropy
        self._unlock_keys = unlock_keys
        self._keys: tuple[bytes, ...] = ()
        self.sealed_under = b""
        """The unlock key that encrypts the file, or empty while the file is unencrypted."""

    @property
    def newest_key(self) -> bytes:
        return self._keys[0]

    @property
    def older_keys(self) -> tuple[bytes, ...]:
        return self._keys[1:]

    def load(self) -> bytes:
        try:
            content = self._path.read_bytes()
        except FileNotFoundError:
            self._keys = (self._entropy(KEY_BYTES),)
            self._write(self._unlock_keys[0] if self._unlock_keys else b"")
            return self.newest_key
        if is_encrypted(content):
            self._decrypt_keys(content)
        else:
            self._keys = parse_plaintext_keys(content, self._path)
        return self.newest_key

    def encrypt_with_unlock_key(self, unlock_key: bytes) -> bool:
        """Encrypt the file with this key, or store it unencrypted if the key is empty.

        Returns True if the file was unencrypted until now, in which case there is a new data key.
        """
        was_unencrypted = bool(unlock_key) and not self.sealed_under
        if was_unencrypted and len(self._keys) < KEYS_MAX:
            self._keys = (self._entropy(KEY_BYTES), *self._keys)
        self._write(unlock_key)
        return was_unencrypted

    def discard_older_keys(self) -> None:
        """Discard the older keys. Call this only when no file is encrypted with them anymore."""
        self._keys = self._keys[:1]
        self._write(self.sealed_under)

    def _write(self, unlock_key: bytes) -> None:
        keys = b"".join(self._keys)
        content = encrypt_keys(keys, unlock_key, self._entropy(NONCE_BYTES)) if unlock_key else keys
        self._disk.write_atomic(self._path, content)
        self.sealed_under = unlock_key

    def _decrypt_keys(self, content: bytes) -> None:
        for unlock_key in self._unlock_keys:
            with suppress(PermissionDenied):
                self._keys, self.sealed_under = (
                    parse_plaintext_keys(decrypt_keys(content, unlock_key), self._path),
                    unlock_key,
                )
                return
        raise FailedPrecondition(f"{self._path} is encrypted with the cluster's unlock key, which was not provided")


async def sync_key_file_with_autolock(
    keys: DataKeyFile, snapshots: RaftSnapshotStore, driver: Driver, node: Node
) -> None:
    """Keep the key file encrypted or unencrypted according to the cluster's current autolock setting.

    Earlier values of the setting, which appear while the log is being replayed, are ignored.
    """
    member = driver.member
    report = Log("raft")
    reported: bytes | None = None
    while True:
        cluster = member.machine.state.cluster
        if cluster is None or cluster.unlock_key == reported:
            await driver.cluster_changed.wait()
            continue
        if not member.is_caught_up or member.machine.applied_index < member.commit_index:
            await driver.turned.wait()
            continue
        if cluster.unlock_key != keys.sealed_under:
            await node.report_lock(cluster.unlock_key, is_done=False)
            if keys.encrypt_with_unlock_key(cluster.unlock_key):
                member.log.set_encryption_key(keys.newest_key)
                snapshots.set_encryption_key(keys.newest_key)
            report.info("data key encrypted" if cluster.unlock_key else "data key decrypted")
        await node.report_lock(cluster.unlock_key, is_done=True)
        reported = cluster.unlock_key
