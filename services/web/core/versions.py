"""Defines the supported Docker API versions, and parses the version prefix of a path."""

from __future__ import annotations

import re

from swarmbus.spec.json import BadRequest

MIN_VERSION = (1, 24)
"""The first API version with services, which is also the minimum that Docker's daemon supports.

Many tools still request this version.
"""
MAX_VERSION = (1, 47)
PATTERN = r"v(\d{1,9})\.(\d{1,9})"
_PREFIX = re.compile(f"/{PATTERN}(/.*)")


def format_version(version: tuple[int, int]) -> str:
    return f"{version[0]}.{version[1]}"


def negotiate_api_version(engine_version: str) -> str:
    """Return the newest version that both swarmbus and an engine support, given the engine's newest version."""
    major, _, minor = engine_version.partition(".")
    return (
        format_version(min(MAX_VERSION, (int(major), int(minor))))
        if major.isdigit() and minor.isdigit()
        else format_version(MAX_VERSION)
    )


def split_api_version_prefix(path: str) -> tuple[tuple[int, int], str]:
    """Split a path into its API version and the rest. Raises InvalidArgument with Docker's wording."""
    match = _PREFIX.fullmatch(path)
    if match is None:
        return MAX_VERSION, path
    version = (int(match[1]), int(match[2]))
    if version > MAX_VERSION:
        raise BadRequest(
            f"client version {format_version(version)} is too new. Maximum supported API version is {format_version(MAX_VERSION)}"
        )
    if version < MIN_VERSION:
        raise BadRequest(
            f"client version {format_version(version)} is too old. Minimum supported API version is {format_version(MIN_VERSION)},"
            " please upgrade your client to a newer version"
        )
    return version, match[3]
