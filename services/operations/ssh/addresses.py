"""Parses ssh targets (``[USER@]HOST[:PORT]``) and ``ssh://`` addresses. Every command imports this module."""

from __future__ import annotations

import re
from typing import NamedTuple

from swarmbus.kit.errors import InvalidArgument

SSH = "ssh://"
REMOTE_SOCKET = "/run/swarmbus/control.sock"
"""The control socket of a node that runs as a system service under root."""
_TARGET = r"(?:(?P<user>.+)@)?(?:\[(?P<bare>[^\]]+)\]|(?P<host>[^:]+))(?::(?P<port>\d+))?"
_ADDRESS = r"ssh://(?P<targets>[^/\s]+)(?P<path>/\S*)?"


class SshTarget(NamedTuple):
    """An ssh destination. An empty user or port is taken from the user's ssh configuration."""

    user: str
    host: str
    port: str

    def __str__(self) -> str:
        host = f"[{self.host}]" if self.port and ":" in self.host else self.host
        return f"{self.user and f'{self.user}@'}{host}{self.port and f':{self.port}'}"


class NodeLogin(NamedTuple):
    """How to reach a node over ssh."""

    target: str
    socket: str = REMOTE_SOCKET
    """The path of the node's control socket on its host."""


def parse_ssh_target(target: str) -> SshTarget:
    """Parse ``[USER@]HOST[:PORT]``. An IPv6 address is given without a port, or in brackets."""
    if parsed := re.fullmatch(_TARGET, target):
        return SshTarget(parsed["user"] or "", parsed["bare"] or parsed["host"], parsed["port"] or "")
    user, _, host = target.rpartition("@")
    return SshTarget(user, host, "")


def ssh_target_args(target: str) -> tuple[str, ...]:
    """Convert ``[USER@]HOST[:PORT]`` to ssh arguments."""
    user, host, port = parse_ssh_target(target)
    return (*(("-l", user) if user else ()), *(("-p", port) if port else ()), "--", host)


def parse_ssh_address(address: str) -> tuple[NodeLogin, ...]:
    """Parse ``ssh://[USER@]HOST[,[USER@]HOST…][/PATH/OF/control.sock]``. Raises InvalidArgument.

    A host without a user has the user of the first host.
    """
    match = re.fullmatch(_ADDRESS, address)
    targets = [parse_ssh_target(each) for each in match["targets"].split(",")] if match else []
    if match is None or any(not each.host or "-" in {each.host[:1], each.user[:1]} for each in targets):
        reason = "must be an ssh address of one or more managers"
        raise InvalidArgument.at("address", reason, value=address, hint="use the form ssh://root@m1,m2,m3")
    path = match["path"] or REMOTE_SOCKET
    return tuple(NodeLogin(str(each._replace(user=each.user or targets[0].user)), path) for each in targets)
