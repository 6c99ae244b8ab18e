"""Implements autolock on a manager: encrypts files with the cluster's unlock key, and waits for that key at startup.

Two files are encrypted. The raft process encrypts the store's data keys, and the supervisor encrypts the node's private
key.

Invariants: nothing on a locked manager runs before it has the unlock key. After a power failure at any point, a single
unlock key decrypts both files. A wrong key changes nothing.
"""

from __future__ import annotations

from swarmbus.kit.bus.node_key import is_key_file_encrypted, load_key
from swarmbus.kit.errors import FailedPrecondition, PermissionDenied
from swarmbus.kit.messages.supervise import LockReport
from swarmbus.kit.model.security.unlock_key import parse_unlock_key
from swarmbus.kit.model.states import Role
from swarmbus.kit.runtime.encrypted_key_file import decrypt_keys
from swarmbus.kit.runtime.log import Log
from swarmbus.supervisor.shell.enrollment import NodeEnrollment
from swarmbus.supervisor.shell.layout import Layout
from swarmbus.supervisor.shell.node_facts import NodeFacts


class ManagerAutolock:
    def __init__(self, facts: NodeFacts, enrollment: NodeEnrollment, layout: Layout) -> None:
        self._facts = facts
        self._enrollment = enrollment
        self._layout = layout
        self._log = Log("lock")
        self.is_locked = False
        """Whether this manager is waiting for its unlock key."""

    async def wait_until_unlocked(self, role: Role, given: str) -> None:
        """Wait until the manager's files can be decrypted, with the ``given`` key or with one that a user provides
        later.

        Returns immediately if no file is encrypted. Raises FailedPrecondition if the given key is wrong.
        """
        files = (self._enrollment.key_file, *((self._layout.raft_data_key_path,) if role is Role.MANAGER else ()))
        if not any(is_key_file_encrypted(path) for path in files):
            return
        self.is_locked = True
        if given:
            try:
                self.unlock(parse_unlock_key(given))
            except PermissionDenied as error:
                raise FailedPrecondition(str(error)) from None
        if self.is_locked:
            self._log.warning("node is locked", remedy=f"supervisor unlock --state-dir {self._layout.state_dir}")
            self._facts.changes.notify_all()
        while self.is_locked:
            await self._facts.changes.wait()
        self._log.info("node is unlocked")

    def unlock(self, key: bytes) -> None:
        """Unlock the manager. Raises PermissionDenied if the key is wrong, or FailedPrecondition if the manager isn't
        locked.
        """
        if not self.is_locked:
            raise FailedPrecondition("this node is not locked")
        if is_key_file_encrypted(self._layout.raft_data_key_path):
            decrypt_keys(self._layout.raft_data_key_path.read_bytes(), key)
        if is_key_file_encrypted(self._enrollment.key_file):
            try:
                load_key(self._enrollment.key_file, (key,))
            except FailedPrecondition:
                raise PermissionDenied("the provided key is not the manager's unlock key") from None
        self.is_locked = False
        self._facts.set_unlock_key(key, drop_older=True)

    def apply_new_unlock_key(self, report: LockReport) -> None:
        """Record the new unlock key that the raft process reports, and re-encrypt the node's private key to match.

        Until the raft process has finished switching, both the old and the new unlock key decrypt the private key. If
        autolock is being disabled, the private key is stored unencrypted immediately.
        """
        self._facts.set_unlock_key(report.unlock_key, drop_older=report.is_done)
        identity = self._facts.identity
        assert identity is not None, "a node with a store has an identity"
        should_encrypt = bool(report.unlock_key) and self._facts.role is Role.MANAGER
        if should_encrypt or is_key_file_encrypted(self._enrollment.key_file):
            self._enrollment.store_key(identity, self._facts.unlock_keys if should_encrypt else ())
