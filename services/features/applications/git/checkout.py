"""Writes the files of a commit to a temporary directory.

Invariants: the directory has only the committed bytes. In an untrusted commit, no link points outside it. Git runs no
hook or filter there, even with the user's configuration, and has none of the repository's settings or credentials.
"""

from __future__ import annotations

import asyncio
import os
import re
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory, gettempdir
from typing import Final

from swarmbus.features.applications.builders.source_files import BYTES_MAX, FILES_MAX, is_lfs_pointer
from swarmbus.features.applications.detection.source_tree import CHECKOUT_PREFIX
from swarmbus.features.applications.git.repository import GitError, run_git
from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.runtime.text_files import is_allowed_path, reading_only_from

_LINK: Final = "120000"
_SUBMODULE: Final = "160000"
_SETTINGS: Final = f"[core]\nhooksPath = {os.devnull}\nfsmonitor =\nsparseCheckout = false\n"
_HINT: Final = "commit the files themselves, or run `swarmctl deploy` in a complete checkout"


@asynccontextmanager
async def check_out(repository: Path, commit: str, path: str, name: str, *, is_trusted: bool) -> AsyncIterator[Path]:
    """Yield the root of a checkout that is called ``name``. Raises InvalidArgument if ``path`` can't be deployed."""
    with TemporaryDirectory(prefix=CHECKOUT_PREFIX) as parent:
        root = Path(os.path.realpath(parent), name)  # noqa: ASYNC240 - the directory is local
        writing = asyncio.get_running_loop().run_in_executor(None, _write_files, repository, commit, path, root)
        try:
            links = await asyncio.shield(writing)
        finally:  # After an interrupt, Git must finish before its directory is removed.
            await asyncio.gather(writing, return_exceptions=True)
        if not is_trusted:
            await asyncio.to_thread(_remove_outside_links, root, path, links)
        yield root


def hide_checkout(text: str) -> str:
    """Return text in which the paths of a checkout are relative to the repository."""
    root = re.escape(os.path.join(os.path.realpath(gettempdir()), CHECKOUT_PREFIX))
    return re.sub(rf"{root}\w+/[\w.-]+(/?)", lambda found: "" if found[1] else ".", text)


def _write_files(repository: Path, commit: str, path: str, root: Path) -> list[str]:
    """Return the names of the symbolic links."""
    _create_repository(repository, commit, root)
    lines = (each.partition("\t") for each in run_git(root, "ls-tree", "-rlz", "HEAD").split("\0") if each)
    entries = {name: fields.split() for fields, _, name in lines}
    size = sum(int(x[3]) for x in entries.values() if x[3].isdigit())
    if len(entries) > FILES_MAX or size > BYTES_MAX:
        raise InvalidArgument.at("commit", f"must have at most {FILES_MAX} files and {BYTES_MAX >> 30} GiB")
    # A small download can expand to fill a node's disk, and the files are packed again for their build.
    if (needed := 3 * (size + 4096 * len(entries))) > shutil.disk_usage(root).free:
        raise InvalidArgument.at("commit", f"needs {needed >> 20} MiB of free disk space in {gettempdir()}")
    if absent := [name for name, fields in entries.items() if fields[0] != _SUBMODULE and not fields[3].isdigit()]:
        raise InvalidArgument.at(absent[0], "is missing from this partial clone", hint="check out all files first")
    try:
        run_git(root, "read-tree", "HEAD")
    except GitError as error:
        raise InvalidArgument.at("commit", f"cannot be checked out: {error}") from None
    run_git(root, "checkout-index", "--all", "--index")
    for name, (mode, *_) in entries.items():
        # A Git command in such a directory would run the programs that its committed configuration names.
        if Path(name).name.upper() == "HEAD" and any(
            os.path.lexists((root / name).with_name(x)) for x in ("objects", "commondir")
        ):
            raise InvalidArgument.at(
                name, "belongs to an embedded Git repository", hint="remove it, or pack it in an archive"
            )
        if mode == _SUBMODULE and (Path(name).is_relative_to(path) or Path(path).is_relative_to(name)):
            raise InvalidArgument.at(name, "is a submodule, which can't be deployed from a commit", hint=_HINT)
        if Path(name).is_relative_to(path) and is_lfs_pointer(root / name):
            raise InvalidArgument.at(name, "is stored in Git LFS, which can't be deployed from a commit", hint=_HINT)
    if not any(Path(name).parent.is_relative_to(path) for name in entries):
        raise InvalidArgument.at("path", "must be a directory with files in the commit", path)
    return [name for name, fields in entries.items() if fields[0] == _LINK]


def _create_repository(repository: Path, commit: str, root: Path) -> None:
    """Create a repository that borrows the objects of another. It has the tags, from which builds derive versions.

    It is outside the files, because a Dockerfile would copy it without its objects, and `go build` then fails.
    """
    source, own = repository.absolute() / run_git(repository, "rev-parse", "--git-common-dir"), root.parent / ".git"
    algorithm = {"GIT_DEFAULT_HASH": "sha256" if len(commit) == 64 else "sha1", "GIT_DEFAULT_REF_FORMAT": "files"}
    root.mkdir()
    run_git(root, f"--git-dir={own}", f"--work-tree={root}", "init", "--quiet", "--template=", env=algorithm)
    tags = run_git(repository, "for-each-ref", "--format=%(objectname) %(refname)", "refs/tags")
    (own / "info").mkdir()
    for name, text in {
        "objects/info/alternates": f"{source / 'objects'}\n",
        "info/attributes": "* -filter -text -ident -working-tree-encoding\n",
        "config": (own / "config").read_text() + _SETTINGS,
        "packed-refs": tags and f"{tags}\n",
        "HEAD": f"{commit}\n",
    }.items():
        (own / name).write_bytes(os.fsencode(text))
    with suppress(FileNotFoundError):
        shutil.copyfile(source / "shallow", own / "shallow")


def _remove_outside_links(root: Path, path: str, links: list[str]) -> None:
    with reading_only_from(root):
        outside = [x for x in links if (root / x).readlink().is_absolute() or not is_allowed_path(root / x)]
    for name in outside:
        if Path(name).is_relative_to(path):
            reason = "is a symbolic link that doesn't resolve inside the repository"
            raise InvalidArgument.at(name, reason, hint="remove it, or replace it with a copy")
        (root / name).unlink()
