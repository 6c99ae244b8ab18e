"""Identifies the origin of an application (its git repository or source directory), and names its versions.

Services store the origin in a label, so that deploying another application with the same directory name doesn't
overwrite them.

Invariants: an application is recognized from any clone, host, or directory. If the origin can't be determined, the
deployment is allowed.
"""

from __future__ import annotations

import os
import re
from pathlib import Path
from time import localtime, strftime
from typing import Final, NamedTuple

from swarmbus.features.applications.builders.source_git import query_git
from swarmbus.kit.model.workloads.app_variables import split_origin_label
from swarmbus.kit.runtime.clock import Clock

_REMOTE: Final = re.compile(r"(?:[a-z+]+://)?(?:[^@/]*@)?(?P<host>[\w.-]+)(?::\d+(?=/))?[:/]+(?P<path>.+?)(?:\.git)?/*")
_PUSH_SCHEME: Final = "swarmbus::"
_SUBDIRECTORY_SEPARATOR: Final = "//"
"""Separates a repository from the subdirectory in it."""


class AppOrigin(NamedTuple):
    """The origin of an application, which its services store as a label.

    It consists of the repository and subdirectory, if any, and the host and directory of the first deployment.
    """

    repositories: tuple[str, ...]
    """The checkout's remotes, with ``origin`` first."""
    subdirectory: str
    """The subdirectory in the repository, or empty for the root."""
    location: str
    """The host and directory, as HOST:PATH."""

    @property
    def label(self) -> str:
        """The label value that the services store."""
        repository = f"{self.repositories[0]}{_SUBDIRECTORY_SEPARATOR}{self.subdirectory} " if self.repositories else ""
        return f"{repository}{self.location}"


def detect_app_origin(directory: Path) -> AppOrigin:
    directory = directory.resolve()
    lines = _run_git(directory, "config", "--get-regexp", r"^remote\..*\.url$").splitlines()
    remotes = dict(line.partition(" ")[::2] for line in lines)
    origin_first = sorted(remotes, key=lambda name: name != "remote.origin.url")
    found = filter(None, (normalize_repository_url(remotes[name]) for name in origin_first))
    subdirectory = _run_git(directory, "rev-parse", "--show-prefix").rstrip("/") if remotes else ""
    return AppOrigin(tuple(dict.fromkeys(found)), subdirectory, f"{os.uname().nodename}:{directory}")


def list_push_targets(directory: Path) -> list[tuple[str, str]]:
    """Return the context, which can be empty, and the application of each swarmbus remote at a repository's root."""
    urls = _run_git(directory, "remote", "--verbose").split() if os.path.exists(directory / ".git") else ()
    return sorted({x.removeprefix(_PUSH_SCHEME).rpartition("/")[::2] for x in urls if x.startswith(_PUSH_SCHEME)})


def find_subdirectory(stored_label: str, root: AppOrigin) -> str:
    """Return the directory of a repository that an application was deployed from, or an empty string."""
    repository, location = split_origin_label(stored_label)
    if not repository and location.startswith(f"{root.location}/"):
        return location.removeprefix(f"{root.location}/")
    return repository.partition(_SUBDIRECTORY_SEPARATOR)[2]


def is_different_app(stored_label: str, local: AppOrigin) -> bool:
    """Return whether an origin label belongs to a different application than the local one."""
    repository, location = split_origin_label(stored_label)
    url, _, subdirectory = repository.partition(_SUBDIRECTORY_SEPARATOR)
    if url and local.repositories:
        if url not in local.repositories:
            return True
        # If the stored subdirectory doesn't exist, this is the same application, moved within the repository.
        return subdirectory != local.subdirectory and (_repository_root(local) / subdirectory).is_dir()
    host, _, path = location.partition(":")
    if location == local.location or host != local.location.partition(":")[0] or not os.path.isdir(path):
        return False
    other = detect_app_origin(Path(path))
    return not set(other.repositories) & set(local.repositories)


def is_same_app(stored_label: str, local: AppOrigin) -> bool:
    """Return whether an origin label certainly belongs to the local application."""
    repository, location = split_origin_label(stored_label)
    url, _, subdirectory = repository.partition(_SUBDIRECTORY_SEPARATOR)
    return location == local.location or (url in local.repositories and subdirectory == local.subdirectory)


def update_origin_label(stored_label: str, local: AppOrigin) -> str:
    """Return the origin label to store when the same application is redeployed.

    Deploying from another host or directory doesn't change the label.
    """
    return (
        stored_label
        if stored_label and (split_origin_label(stored_label)[0] or not local.repositories)
        else local.label
    )


def format_origin(stored_label: str) -> str:
    """Format an origin label for display."""
    repository, location = split_origin_label(stored_label)
    return repository.removesuffix(_SUBDIRECTORY_SEPARATOR).replace(_SUBDIRECTORY_SEPARATOR, "/") or location


def compute_version_name(directory: Path, clock: Clock) -> str:
    """Return a version name: the git commit, plus a timestamp if there are uncommitted changes.

    Outside a git checkout, the name is only the timestamp.
    """
    now = strftime("%Y%m%d-%H%M%S", localtime(clock.wall()))
    commit = _run_git(directory, "rev-parse", "--short", "HEAD")
    if not commit:
        return now
    return f"{commit}-{now}" if _is_dirty(directory) else commit


def read_commit(directory: Path) -> tuple[str, str, bool]:
    """Return the full hash of the current commit, its subject line, and whether there are uncommitted changes."""
    line = _run_git(directory, "log", "-1", "--no-show-signature", "--encoding=UTF-8", "--format=%H %s")
    commit, _, subject = line.partition(" ")
    return commit, subject, bool(commit) and _is_dirty(directory)


def is_in_history(directory: Path, commit: str) -> bool:
    """Return whether the HEAD of a directory's repository contains a commit."""
    return commit.isalnum() and _run_git(directory, "merge-base", commit, "HEAD") == commit


def _is_dirty(directory: Path) -> bool:
    """Return whether there are uncommitted changes. Git runs the repository's filters to compare the files."""
    return bool(_run_git(directory, "status", "--porcelain", "--no-renames", "--", "."))


def normalize_repository_url(url: str) -> str:
    """Normalize a remote URL to HOST/PATH, without protocol or user. Return an empty string for a local path."""
    found = None if url.startswith(("/", ".", "file:", _PUSH_SCHEME)) else _REMOTE.fullmatch(url)
    return f"{found['host'].lower()}/{found['path'].strip('/')}".replace(" ", "%20") if found else ""


def _repository_root(local: AppOrigin) -> Path:
    directory = Path(local.location.partition(":")[2])
    return directory.parents[local.subdirectory.count("/")] if local.subdirectory else directory


def _run_git(directory: Path, *args: str) -> str:
    """Return the output of a git command, or an empty string if git is missing or the directory isn't a checkout."""
    try:
        done = query_git(directory, *args)
    except FileNotFoundError:
        return ""
    return done.stdout.decode(errors="replace").strip() if done.returncode == 0 else ""
