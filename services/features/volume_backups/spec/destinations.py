"""Parses backup destinations (a node's directory, an SFTP server, or S3) and converts them to restic repositories."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Final

from msgspec.structs import replace

from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.model.value import Value

TO: Final = "--to"
HINT: Final = "use n4:/srv/backup for a directory on node n4, sftp://USER@HOST/DIRECTORY, or s3://HOST/BUCKET"
BUCKET_HINT: Final = "if that name is or starts with a bucket, use s3://HOST/BUCKET, as in s3://s3.amazonaws.com/BUCKET"
STORE_VOLUME: Final = "@volume"
"""In place of a directory on a node, selects a volume that the backup store creates there."""
_LOGIN: Final = r"(?:(?P<user>[^@/:\s-][^/:\s]*)@)?(?P<host>\[[0-9a-fA-F:.]+\]|[^@/:\s\[-][^@/:\s]*)"
_SFTP_URL: Final = re.compile(rf"(?:sftp|ssh)://{_LOGIN}(?::(?P<port>\d+))?(?P<path>/\S+)")
# The form of scp and restic. Callers append /NAME, so an empty path would become absolute. A path that starts like a
# port or like the rest of a password is an error. restic gets a URL, in which %, ?, and # are special.
_SFTP_SHORT: Final = re.compile(
    rf"(?:sftp:|(?=[^/:]+@)){_LOGIN}:(?!\d+(?:[/:]|$)|[^/]*@|~[^/]|/*$)(?P<path>[^\s%?#]+)(?P<port>)"
)
_HOME: Final = re.compile(r"/?[~.](?:/+|$)")
_S3: Final = re.compile(r"(?:s3://|s3:|(?=https?://[^@?#]+$))(?P<scheme>https?://)?(?P<host>[^/\s]+)(?P<path>/\S*)?")
_S3_ENDPOINTS: Final = (
    r"s3(?:-[a-z0-9-]+)?(?:\.dualstack)?(?:\.[a-z0-9-]+)?\.(?:amazonaws\.com(?:\.cn)?|backblazeb2\.com|ionoscloud\.com"
    r"|scw\.cloud|wasabisys\.com|(?:io\.|perf\.)?cloud\.ovh\.(?:net|us))",
    r"[a-z0-9-]+\.(?:digitaloceanspaces|linodeobjects|vultrobjects|your-objectstorage)\.com",
    r"[0-9a-f]{32}(?:\.[a-z]+)?\.r2\.cloudflarestorage\.com",
    r"sos-[a-z0-9-]+\.exo\.io",
    r"storage\.googleapis\.com",
)
"""The endpoints of providers. Only these reveal a bucket in a host name: ``eu.s3.example.org`` can be an endpoint."""
_BUCKET_HOST: Final = re.compile(
    rf"(?P<bucket>.+)\.(?P<endpoint>(?:{'|'.join(_S3_ENDPOINTS)})(?::\d+)?)", re.IGNORECASE
)
_BUCKET: Final = re.compile(r"s3://((?P<name>[a-z0-9][a-z0-9.-]{1,61}[a-z0-9])/\S+)")
_SEPARATORS: Final = str.maketrans(dict.fromkeys("/:@,;\"'()[]", " "))
_NODE: Final = re.compile(r"(?P<node>[^/:\s]+):(?P<path>/.*|@volume)")


class SftpDestination(Value):
    """A directory on an SFTP server."""

    user: str = ""
    host: str
    port: int = 22
    path: str
    """Without a leading slash, it is relative to the home directory."""


class S3Destination(Value):
    """An S3 bucket, or a prefix within one."""

    server: str
    """The server's URL. The scheme is ``https`` unless the user specifies another."""
    path: str
    """The bucket, and any prefix."""


class NodeDestination(Value):
    """A directory on a cluster node."""

    node: str
    path: str


Destination = SftpDestination | S3Destination | NodeDestination


def parse_destination(text: str, path: str = TO) -> Destination:
    """Parse a backup destination. Raises InvalidArgument."""
    if destination := _parse_node(text) or _parse_sftp(text) or _parse_s3(text):
        return destination
    raise InvalidArgument.at(path, "is not a valid backup destination", text, HINT)


def _parse_node(text: str) -> NodeDestination | None:
    found = _NODE.fullmatch(text)
    if found is None or "@" in found["node"] or text.startswith(("sftp://", "ssh://", "s3://", "http://", "https://")):
        return None
    directory = found["path"].rstrip("/")
    return (
        NodeDestination(node=found["node"], path=directory) if directory and ".." not in directory.split("/") else None
    )


def _parse_sftp(text: str) -> SftpDestination | None:
    if (found := _SFTP_URL.fullmatch(text) or _SFTP_SHORT.fullmatch(text)) is None:
        return None
    directory = found["path"].rstrip("/") or "/"
    if home := _HOME.match(directory):
        directory = directory[home.end() :] or "."
    port = int(found["port"] or 22)
    return SftpDestination(user=found["user"] or "", host=found["host"].strip("[]"), port=port, path=directory)


def _parse_s3(text: str) -> S3Destination | None:
    if (found := _S3.fullmatch(text)) is None or found["host"].endswith(":"):
        return None
    host, path = found["host"], found["path"] or ""
    # restic needs the bucket in the path.
    if hosted := _BUCKET_HOST.fullmatch(host):
        host, path = hosted["endpoint"], hosted["bucket"] + path
    path = path.strip("/")
    return S3Destination(server=(found["scheme"] or "https://") + host, path=path) if path else None


def read_as_absolute(text: str) -> SftpDestination | None:
    """Return the meaning that ``sftp://HOST/./PATH`` and ``sftp://HOST/~/PATH`` had in 0.5.0, or None for other text."""
    found, destination = _SFTP_URL.fullmatch(text), _parse_sftp(text)
    if found is None or destination is None or not (text.startswith("sftp:") and _HOME.match(found["path"])):
        return None
    return replace(destination, path=found["path"].rstrip("/"))


def read_as_bucket(text: str, environment: Mapping[str, str]) -> S3Destination | None:
    """Return the meaning of a destination as ``s3://BUCKET/PATH``, or None if it can only start with a host.

    That form needs an endpoint variable, or credentials for AWS. Those of another provider are never sent to AWS.
    """
    found = _BUCKET.fullmatch(text)
    server = environment.get("AWS_ENDPOINT_URL_S3") or environment.get("AWS_ENDPOINT_URL")
    key_id = environment.get("AWS_ACCESS_KEY_ID", "")
    # A host with an instance role has no key.
    is_aws = key_id.startswith(("AKIA", "ASIA")) if key_id else "AWS_DEFAULT_REGION" in environment
    if found is None or not (server or is_aws):
        return None
    # A name with dots is usually a host, so it is a bucket only if the endpoint is another host.
    if "." in found["name"] and (not server or found["name"] in re.split(r"[/:]", server.lower())):
        return None
    return S3Destination(server=(server or "https://s3.amazonaws.com").rstrip("/"), path=found[1].rstrip("/"))


def format_restic_repository(destination: SftpDestination | S3Destination, name: str) -> str:
    """Return the restic repository URL for a volume."""
    if isinstance(destination, S3Destination):
        return f"s3:{destination.server}/{destination.path}/{name}"
    host = f"[{destination.host}]" if ":" in destination.host else destination.host
    login = f"{destination.user}@{host}" if destination.user else host
    # restic drops the first slash, so a path is absolute only if it has its own.
    return f"sftp://{login}:{destination.port}/{destination.path}/{name}"


KEEP_ALL: Final = "all"
_LAST_DAY: Final = "--keep-within=1d"
_KEEP: Final = re.compile(r"(\d+)(h|d|w|m|y)?")
_KINDS: Final = {None: "last", "h": "hourly", "d": "daily", "w": "weekly", "m": "monthly", "y": "yearly"}


def parse_retention(text: str, path: str = "--keep") -> tuple[str, ...]:
    """Convert a retention policy such as ``7d,4w,6m`` to restic flags. Raises InvalidArgument.

    All backups from the last day are retained, so that a backup taken before a risky change is still available.
    """
    if text == KEEP_ALL:
        return ()
    flags = [_LAST_DAY]
    for part in [each for each in text.split(",") if each] or [text]:
        found = _KEEP.fullmatch(part.strip())
        if found is None or not int(found[1]):
            hint = "7d,4w,6m keeps 7 daily, 4 weekly, and 6 monthly backups; a number N keeps the last N"
            hint += f"; {KEEP_ALL} keeps every backup"
            raise InvalidArgument.at(path, "is not a valid retention policy", part, hint)
        flags.append(f"--keep-{_KINDS[found[2]]}={found[1]}")
    return tuple(flags)


def format_retention(flags: Sequence[str]) -> str:
    """Return retention flags in the form that ``parse_retention`` accepts."""
    units = {f"--keep-{kind}": unit or "" for unit, kind in _KINDS.items()}
    pairs = (flag.partition("=") for flag in flags if flag != _LAST_DAY)
    text = ",".join(f"{count}{units[name]}" if name in units else f"{name}={count}" for name, _, count in pairs)
    return text or ("the last day" if flags else KEEP_ALL)


def hide_destination(text: str, where: str) -> str:
    """Replace each token with a destination's server or last directory, which restic and ssh write in several forms."""
    destination = parse_destination(where)
    if isinstance(destination, S3Destination):
        host = destination.server.rpartition("/")[2].rpartition("@")[2].partition(":")[0]
    else:
        host = destination.host if isinstance(destination, SftpDestination) else destination.node
    directory = destination.path.rpartition("/")[2]

    def is_location(token: str) -> bool:
        names = token.translate(_SEPARATORS).split()  # A bucket can be the first label of the server's name.
        has_host = (
            where in token or (":" in host and host in token) or any(f".{host}." in f".{each}." for each in names)
        )
        return has_host or f"/{directory}" in token or f"{directory}/" in token

    return " ".join(
        "DESTINATION" + token[len(token.rstrip(":,;")) :] if is_location(token) else token for token in text.split()
    )
