"""Validates the settings of ``git follow``, and merges them with the current ones. Does no I/O."""

from __future__ import annotations

import posixpath
import re
from typing import Final

from swarmbus.features.applications.core.domain_names import parse_domain
from swarmbus.features.applications.core.follow_messages import FollowRequest, FollowSettings
from swarmbus.kit.errors import InvalidArgument

TOKEN_BYTES_MAX: Final = 4096
_URL: Final = re.compile(r"(https?://(?:[\w.-]{1,253}|\[[0-9a-fA-F:]+\])(?::\d{1,5})?)/[\w.~%+/-]{1,1000}", re.ASCII)
_BRANCH: Final = re.compile(r"(?![-/.])(?!.*(?:\.\.|//|@\{))[^\x00-\x20\x7f~^:?*\[\\]{1,255}(?<![/.])")


def parse_origin(url: str) -> str:
    """Return a URL's scheme, host, and port. The error omits the URL, which may have a token."""
    if (found := _URL.fullmatch(url)) is None:
        reason = "must have the form https://HOST/PATH, without a user, password, or query"
        raise InvalidArgument.at("URL", reason, hint="use the HTTPS clone URL and, if it is private, --token-file")
    return found[1]


def merge_settings(old: FollowSettings | None, request: FollowRequest, settings_id: str) -> FollowSettings:
    """Return the requested settings. A stored token never goes to another server. Raises InvalidArgument."""
    old = old or FollowSettings(id="", url=request.url)
    token = old.token if parse_origin(request.url) == parse_origin(old.url) else ""
    if request.token is not None and not re.fullmatch(rf"[!-~]{{1,{TOKEN_BYTES_MAX}}}", token := request.token):
        raise InvalidArgument.at("--token-file", "must have one line, with TOKEN or USER:TOKEN")
    if request.branch is not None and not _BRANCH.fullmatch(request.branch):
        raise InvalidArgument.at("--branch", "must be the name of a branch", request.branch)
    path = old.path if request.path is None else posixpath.normpath(request.path)
    if f"{path}/".startswith("../") or posixpath.isabs(path) or not path.isprintable():
        raise InvalidArgument.at("--path", "must be a directory inside the repository, such as web", path)
    host = old.webhook_host if request.webhook_host is None else request.webhook_host
    if "*" in host:
        raise InvalidArgument.at("--webhook", "must not have a wildcard", host)
    return FollowSettings(
        id=settings_id,
        url=request.url,
        branch=(request.branch or old.branch).removeprefix("refs/heads/"),
        path=path,
        token=token,
        webhook_host=host and parse_domain(host),
    )
