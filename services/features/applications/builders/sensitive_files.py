"""Detects files in a source directory that contain keys or passwords.

These files aren't uploaded unless git tracks them or a stack file lists them. Source code that only mentions keys is
uploaded, because a file counts as sensitive only if its purpose is to store a key.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from swarmbus.kit.model.text import decode_bytes

READ_BYTES: Final = 64 << 10
_KEY: Final = re.compile(rb"-----BEGIN (?:[A-Z0-9]+ )*PRIVATE KEY(?: BLOCK)?-----|PuTTY-User-Key-File-")
_STARTS_WITH_KEY: Final = re.compile(rb"\s*(?:" + _KEY.pattern + rb")")
_KEY_FILES: Final = re.compile(r".*\.(pem|key|crt|cer|json|ovpn|conf|asc|p8)")
"""File types in which a key can follow other content, such as certificates or the fields of a cloud account."""
_STORES: Final = re.compile(
    r".*\.(p12|pfx|jks|keystore|kdbx)|\.git-credentials|\.pgpass|\.vault[-_](pass|token).*"
    r"|\.htpasswd|master\.key|credentials\.tfrc\.json|\.(bash|zsh|psql|mysql|python)_history"
)
"""Matches the names of files that contain only secrets."""
_SETTINGS: Final = re.compile(
    r".*\.env~?|.*\.env\.(local|dev|development|prod|production|staging|test|bak|backup|old)"
    r"|\.env[._~-].*|env\.(local|dev|prod|production|staging)|\.envrc(\..*)?|\.flaskenv|\.dev\.vars(\..*)?"
    r"|.*\.tfstate(\..*)?|.*\.tfvars(\.json)?|\.?secrets?\.(toml|ya?ml|json|ini|properties|txt)|\.secrets?"
    r"|local\.settings\.json"
)
EXAMPLES: Final = re.compile(r"(^|[._-])(example|sample|template|dist)([._-]|$)")
_SWARMBUS_SECRET: Final = re.compile(
    rb'\s*(SWMTKN-1-\w{50}-|SWMKEY-1-\S{43}|SWMUSR-\w{64}|\{\s*"type":\s*"swarmbus-credential")'
)
REGISTRY_FILES: Final = (".npmrc", ".yarnrc", ".yarnrc.yml", "bunfig.toml", ".bunfig.toml")
_PASSWORDS: Final = (
    (
        re.compile("|".join(map(re.escape, REGISTRY_FILES))),
        re.compile(rb"""(?i)(token|_auth|password|AuthIdent)("?\s*[=:]\s*["']?|" +")[^\s$"']|://[^\s/:]+:[^\s/$]+@"""),
    ),
    (re.compile(r"[._]netrc|\.pypirc|\.my\.cnf"), re.compile(rb"(?i)\bpassword\b\s*[=:]?\s*\S")),
    (re.compile(r"credentials|\.s3cfg|\.boto"), re.compile(rb"(?i)(secret_access_key|secret_key)\s*=\s*\S")),
    (
        re.compile(r"\.?docker(cfg|config\.json)|config\.json"),
        re.compile(rb'"auths?"\s*:\s*[{"][^}]*"auth"\s*:\s*"[^"]'),
    ),
    (re.compile(r"kubeconfig.*|config"), re.compile(rb"(?m)^\s*(client-key-data|token):\s*\S")),
    # CI systems leave their token in Git's configuration. In a URL, it can take the place of the user's name.
    (
        re.compile("config"),
        re.compile(
            rb'(?im)^\s*(extraheader\s*=\s*"?authorization:'
            rb'|(\[url\s+|(push)?url\s*=\s*)"?https?://([^\s/:]*:|gh\w+_|github_pat_|glpat-|[^\s/:]{31})[^\s/]+@)'
        ),
    ),
)
"""Pairs of patterns: the name of a tool's configuration file, and a secret in that file.

A reference to an environment variable doesn't count as a secret.
"""


class DeclaredFiles:
    """The secret and env files of a stack. They are recognized under any path, including that of a link."""

    def __init__(self, paths: Iterable[Path]) -> None:
        self._identities = set(filter(None, map(_identify_file, paths)))

    def __contains__(self, path: Path) -> bool:
        return bool(self._identities) and _identify_file(path) in self._identities


def _identify_file(path: Path) -> tuple[int, int] | None:
    try:
        status = path.stat()
    except OSError:
        return None
    return status.st_dev, status.st_ino


def is_secret_file(path: Path, declared: DeclaredFiles, *, is_named: bool, is_tracked: bool) -> bool:
    """Return whether a file must stay out of a build's result.

    A declared file, or one with settings or registry credentials, is allowed only if the user has named the file
    itself. For other keys, it is enough that Git tracks the file.
    """
    if is_named:
        return False
    if path in declared:
        return True
    name = path.name
    if name == ".env" or (name.startswith(".env.") and EXAMPLES.search(name) is None) or is_settings_file(name):
        return True
    return (name in REGISTRY_FILES or not is_tracked) and contains_credentials(path)


def is_settings_file(name: str) -> bool:
    """Return whether a file name is that of environment settings or infrastructure state, which usually hold secrets."""
    name = name.lower()
    return _SETTINGS.fullmatch(name) is not None and EXAMPLES.search(name) is None


def contains_credentials(path: Path) -> bool:
    """Return whether a file contains a key or password."""
    if path.is_symlink() or not path.is_file():
        return False
    name = path.name.lower()
    if _STORES.fullmatch(name):
        return True
    with path.open("rb") as file:
        start = decode_bytes(file.read(READ_BYTES)).encode()
    if _SWARMBUS_SECRET.match(start):
        return True
    if _STARTS_WITH_KEY.match(start) or (_KEY_FILES.fullmatch(name) and _KEY.search(start)):
        return True
    return any(names.fullmatch(name) and secret.search(start) for names, secret in _PASSWORDS)
