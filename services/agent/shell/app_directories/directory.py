"""An application's directory on this node, which is stored like a volume. Every method blocks.

It has ``swarmbus-directory.json``, and numbered checkouts. Without data, each version has its own checkout, so that two can run
side by side, and the node doesn't report the volume. The first checkout with data becomes the *main* one. It keeps its
path from then on, and changes its version in place.

A volume without ``swarmbus-directory.json`` has the data of ``PERSISTENT_PATHS`` at its top, as version 0.5.0 stored it.
"""

from __future__ import annotations

import os
import posixpath
import secrets
from collections.abc import Iterable
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import Final

import msgspec

from swarmbus.agent.core.app_files import APP_ROOT, PID_FILES, CheckoutPlan, PathRules
from swarmbus.agent.drivers.file_trees import ROOTS_FILE, find_status, open_directory, remove_entry, set_owner
from swarmbus.agent.drivers.local_volumes import APP_STATE_FILE, restrict_volumes_directory
from swarmbus.agent.shell.app_directories.checkout import Checkout, create_index
from swarmbus.agent.taskd.files import remove_tree
from swarmbus.kit.model.storage.app_directories import get_entry_path, is_file_entry
from swarmbus.kit.runtime.files import make_directory, read_text_or_empty, sync_directory, write_atomic

INCOMING: Final = ".swarmbus-incoming"
"""Has files for the main checkout. Even if it is empty, the directory counts as having data."""
_TEMPORARY: Final = ".swarmbus-temporary-"


class _State(msgspec.Struct):
    format: int = 1
    main: str = ""


_NO_DATA: Final = msgspec.json.encode(_State())


def is_without_data(path: Path) -> bool:
    """Return whether a volume's directory has only shipped and disposable files of an application."""
    with suppress(OSError):
        status = (path / APP_STATE_FILE).lstat()
        # A task that mounts the volume could otherwise hide it from the leader's permission checks.
        return (status.st_uid, status.st_size) == (os.geteuid(), len(_NO_DATA)) and not os.path.lexists(path / INCOMING)
    return False


class AppDirectory:
    def __init__(self, path: Path) -> None:
        self.path = path
        self.checkouts: dict[str, Checkout] = {}
        self.main: Checkout | None = None
        self.has_data = False
        self.is_flat = False
        """Whether the volume has the layout of 0.5.0, or is empty."""
        self._identity: object = None

    def load(self) -> None:
        """Read the directory again if a restore, a move, or a removal has replaced it."""
        try:
            status = (self.path / APP_STATE_FILE).lstat()
        except FileNotFoundError:
            self.checkouts, self.main, self._identity = {}, None, None
            self.has_data = self.is_flat = self.path.exists()
            return
        if self._identity == (status.st_ino, status.st_ctime_ns):
            return
        self._secure("")
        names = sorted(each.name for each in self.path.iterdir() if each.name.isdecimal() and not each.is_symlink())
        for name in names:
            self._secure(name)
        for leftover in self.path.glob(f"{_TEMPORARY}*"):
            remove_tree(str(leftover))
        self.checkouts = {name: Checkout(self.path / name) for name in names}
        self.has_data, self.is_flat, self.main = not is_without_data(self.path), False, None
        with suppress(msgspec.DecodeError):
            if not (self.path / APP_STATE_FILE).is_symlink():
                state = msgspec.json.decode(read_text_or_empty(self.path / APP_STATE_FILE), type=_State)
                self.main = self.checkouts.get(state.main)
        self._identity = status.st_ino, status.st_ctime_ns

    def _secure(self, name: str) -> None:
        """Take a directory from its earlier owner, because the node mounts its entries. A container's are private."""
        with open_directory(self.path, name) as directory:
            set_owner(directory, (0, 0))
            os.fchmod(directory, 0o700 if find_status(directory, ROOTS_FILE) else 0o711)

    def create(self) -> None:
        """Create the directory, or convert a flat volume that no task uses."""
        if not self.path.parent.exists():
            make_directory(self.path.parent)
        restrict_volumes_directory(self.path.parent)
        if self.is_flat:
            self._secure("")
            with open_directory(self.path, INCOMING, creates=True) as incoming:
                for each in self.path.iterdir():
                    if each.name not in {INCOMING, "lost+found"} and not each.name.startswith(".seed."):
                        os.rename(each, each.name, dst_dir_fd=incoming)
                os.fsync(incoming)
            write_atomic(self.path / APP_STATE_FILE, _NO_DATA)
        elif not self.path.exists():
            # The node must never see the directory without its state, which would be a volume.
            make_directory(new := self.path.with_name(f"{_TEMPORARY}{self.path.name}"))
            write_atomic(new / APP_STATE_FILE, _NO_DATA)
            new.rename(self.path)
            sync_directory(self.path.parent)
        self.load()

    def set_main(self, checkout: Checkout | None) -> None:
        """Choose the checkout with the data. None means that the directory has no data after all."""
        write_atomic(
            self.path / APP_STATE_FILE, msgspec.json.encode(_State(main=checkout.path.name if checkout else ""))
        )
        status = (self.path / APP_STATE_FILE).lstat()
        self.main, self.has_data, self._identity = (
            checkout,
            not is_without_data(self.path),
            (status.st_ino, status.st_ctime_ns),
        )

    def expect_data(self) -> None:
        """Make the directory a volume, for the data of a task that runs elsewhere on this node."""
        self.create()
        (self.path / INCOMING).mkdir(exist_ok=True)
        self.has_data = True

    def list_checkouts(self, version: str) -> list[Checkout]:
        """Return the complete checkouts of a version, starting with the main one."""
        found = (each for each in (self.main, *self.checkouts.values()) if each and each.index.version == version)
        return [each for each in found if each.is_settled]

    def create_temporary(self) -> Path:
        make_directory(path := self.path / f"{_TEMPORARY}{secrets.token_hex(4)}", mode=0o700)
        return path

    def add_checkout(self, files: Path, version: str) -> Checkout:
        """Turn a temporary directory with a version's files into a checkout."""
        self._secure(files.name)
        create_index(files, version)
        name = next(str(number) for number in count(1) if not os.path.lexists(self.path / str(number)))
        files.rename(self.path / name)
        sync_directory(self.path)
        self.checkouts[name] = Checkout(self.path / name)
        return self.checkouts[name]

    def find_newest(self) -> Checkout | None:
        return max(self.checkouts.values(), key=lambda each: each.path.stat().st_mtime_ns, default=None)

    def _withdraw(self, checkout: Checkout) -> Path:
        path = checkout.path.rename(self.create_temporary())
        del self.checkouts[checkout.path.name]
        sync_directory(self.path)
        return path

    def remove_checkout(self, checkout: Checkout) -> None:
        remove_tree(str(self._withdraw(checkout)))

    def switch_main(self, new: Checkout, plan: CheckoutPlan) -> None:
        """Give the main checkout the version of another one, which is used up."""
        assert self.main is not None, "only a directory with data changes in place"
        source = self._withdraw(new)
        try:
            self.main.switch(new.index, source, plan)
            self._secure(self.main.path.name)
        finally:
            remove_tree(str(source))

    def remove(self) -> None:
        assert not self.has_data, "only the leader removes a volume"
        remove_tree(str(unused := self.path.with_name(f"{_TEMPORARY}{self.path.name}")))
        with suppress(FileNotFoundError):
            remove_tree(str(self.path.rename(unused)))
        self.load()


def prepare_start(checkout: Checkout, member: str, persistent: Iterable[str], rules: PathRules) -> None:
    """Create the declared directories, and delete PID files. In a new sandbox, their number belongs to another process."""
    with suppress(FileNotFoundError), open_directory(checkout.path, f"{APP_ROOT}/{member}") as top:
        owner = os.fstat(top).st_uid, os.fstat(top).st_gid
        for entry in persistent:
            path = posixpath.dirname(get_entry_path(entry)) if is_file_entry(entry) else get_entry_path(entry)
            if not entry.startswith("/") and {"*", "?"}.isdisjoint(path):
                with suppress(OSError), open_directory(top, path, creates=True, owner=owner):
                    pass
        for parent in {posixpath.dirname(each) for each in PID_FILES}:
            with suppress(OSError), open_directory(top, parent) as directory:
                for name in os.listdir(directory):
                    if name.endswith(".pid") and rules.is_disposable(posixpath.join(member, parent, name)):
                        remove_entry(directory, name)
