"""Reads a followed repository. Git gets the token in its environment, and sends it only to the URL's own server."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Final

from swarmbus.features.applications.core.follow_messages import FollowSettings
from swarmbus.features.applications.git.follow.settings import parse_origin
from swarmbus.features.applications.git.repository import GitError, run_git
from swarmbus.kit.model.security.credential_text import REDACTED

POLL_TIMEOUT_S: Final = 20.0
FETCH_TIMEOUT_S: Final = 300.0
_HELPER: Final = """!f() { printf 'username=%s\\npassword=%s\\n' "$FOLLOW_USER" "$FOLLOW_TOKEN"; }; f"""
_INHERITED: Final = ("https_proxy", "http_proxy", "no_proxy", "git_ssl_cainfo")
_DENIED: Final = re.compile(r"Authentication failed|could not read Username|returned error: 40[13]")


def read_branch(settings: FollowSettings) -> tuple[str, str]:
    """Return the branch's name and commit. Raises GitError."""
    ref = f"refs/heads/{settings.branch}" if settings.branch else "HEAD"
    option = "--heads" if settings.branch else "--symref"
    listed = _run(Path("/"), settings, POLL_TIMEOUT_S, "ls-remote", option, settings.url, ref)
    commit = re.search(rf"^([0-9a-f]{{40,64}})\t{re.escape(ref)}$", listed, re.MULTILINE)
    default = re.search(r"^ref: refs/heads/(\S+)\tHEAD$", listed, re.MULTILINE)
    if commit is None or not (branch := settings.branch or (default[1] if default else "")):
        missing = f"branch {settings.branch!r}" if settings.branch else "default branch"
        raise GitError(f"{settings.url} has no {missing}: push it, or select another with --branch")
    return branch, commit[1]


def fetch_commit(settings: FollowSettings, commit: str, directory: Path) -> None:
    """Fetch one commit, without its history, as a single file in a new bare repository. Raises GitError."""
    run_git(directory, "init", "--bare", env={"GIT_DEFAULT_HASH": "sha1" if len(commit) == 40 else "sha256"})
    fetch = ("-c", "fetch.unpackLimit=1", "fetch", "--quiet", "--depth=1", "--no-tags")
    _run(directory, settings, FETCH_TIMEOUT_S, *fetch, settings.url, commit)


def _run(directory: Path, settings: FollowSettings, timeout_s: float, *args: str) -> str:
    user, token = settings.token.split(":", 1) if ":" in settings.token else ("oauth2", settings.token)
    env = {name: value for name, value in os.environ.items() if name.lower() in _INHERITED}
    protocols = "https" if settings.url.startswith("https:") else "http:https"
    env |= {"FOLLOW_USER": user, "FOLLOW_TOKEN": token, "GIT_ALLOW_PROTOCOL": protocols}
    env |= {"GIT_HTTP_LOW_SPEED_LIMIT": "1", "GIT_HTTP_LOW_SPEED_TIME": "60"}
    helper = ("-c", f"credential.{parse_origin(settings.url)}.helper={_HELPER}") if token else ()
    try:
        return run_git(directory, *helper, *args, env=env, timeout_s=timeout_s)
    except GitError as error:
        reason = " ".join((str(error).replace(token, REDACTED) if token else str(error)).split())
    if _DENIED.search(reason):
        reason = "the server rejected the token" if token else "it does not exist, or needs --token-file"
    raise GitError(f"cannot read {settings.url}: {reason}")
