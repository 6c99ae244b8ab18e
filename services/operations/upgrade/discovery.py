"""Finds the nodes that run on a host, for ``swarmctl node upgrade``. Uses only the standard library.

This code usually runs as root, and any container or local user can start a process with an agent's arguments and
working directory. A process that looks like an agent is therefore only a candidate. This module executes nothing, and
it accepts a candidate only if all of the following are true:

- The candidate and its parent share this process's PID namespace, user namespace, and root directory, so neither is in
  a container or sandbox.
- The state directory belongs to the candidate's user, and no other user can write to it.
- The parent runs as the same user and listens on the supervisor socket in that directory (``SO_PEERCRED``).

A local user can still pass these checks with a fake state directory that contains a copy of a node's certificate, which
is public. For a node that runs as another user, ``compute_key_possession_proof`` therefore collects evidence that the directory contains
the node's private key.
"""

from __future__ import annotations

import base64
import os
import socket
import stat
import struct
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

AGENT_ARGUMENTS = ["-m", "swarmbus.agent"]
FILE_BYTES_MAX = 64 * 1024
CONNECT_TIMEOUT_S = 5.0
SEALED_KEY_PREFIX = b"SWARMKEY1"
_PEER_CREDENTIALS = struct.Struct("3i")


class LocalNode(NamedTuple):
    python: str
    state_dir: Path
    supervisor_pid: int
    owner: list[int]
    certificate: str


def discover_local_nodes() -> Iterator[LocalNode]:
    """Yield the nodes on this host that we have permission to inspect."""
    for process in Path("/proc").glob("[0-9]*"):
        arguments = read_process_cmdline(process)
        if arguments[1:] not in (AGENT_ARGUMENTS, ["-P", *AGENT_ARGUMENTS]):
            continue
        try:
            node = _verify_node_process(process, arguments[0])
        except OSError:  # Skip a process that has exited, belongs to another user, or has no state directory.
            continue
        if node is not None:
            yield node


def _verify_node_process(agent: Path, python: str) -> LocalNode | None:
    if not os.path.isabs(python) or not is_on_host(agent):
        return None
    owner = get_process_owner(agent)
    run_dir = Path(os.readlink(str(agent / "cwd")))
    state_dir = run_dir.parent
    # Reject paths with unprintable characters, which can't be encoded or displayed safely.
    if not (python + str(run_dir)).isprintable():
        return None
    if not run_dir.samefile(agent / "cwd") or not all(
        _is_owner_only_writable(path, owner[0]) for path in (state_dir, run_dir)
    ):
        return None
    pid, uid = _get_socket_peer_credentials(run_dir, "supervisor.sock")
    supervisor = Path("/proc", str(pid))
    if uid != owner[0] or int(_read_proc_status(agent)["PPid"]) != pid or not is_on_host(supervisor):
        return None
    certificate = _read_small_file(state_dir / "certificates" / "swarm-node.crt", owner[0])
    return LocalNode(python, state_dir, pid, owner, certificate.decode(errors="replace"))


def find_supervisor(state_dir: Path) -> Path | None:
    """Return the process that runs the node in a trusted state directory, even if it can't start its agent."""
    try:
        return Path("/proc", str(_get_socket_peer_credentials(state_dir / "run", "supervisor.sock")[0]))
    except OSError:
        return None


def is_on_host(process: Path) -> bool:
    """Return whether a process runs on the host rather than in a container.

    This compares root directories instead of mount namespaces, because systemd may give a node its own mount namespace.
    """
    return all((process / name).samefile(Path("/proc/self", name)) for name in ("ns/pid", "ns/user", "root"))


def _is_owner_only_writable(directory: Path, uid: int) -> bool:
    found = directory.lstat()
    return stat.S_ISDIR(found.st_mode) and found.st_uid == uid and not found.st_mode & 0o022


def _get_socket_peer_credentials(directory: Path, name: str) -> tuple[int, int]:
    """Return the PID and UID of the process that listens on a Unix socket."""
    if not stat.S_ISSOCK((directory / name).lstat().st_mode):
        raise ConnectionRefusedError
    # Connect through a directory descriptor, which keeps the socket path under the length limit for Unix socket
    # addresses.
    descriptor = os.open(str(directory), getattr(os, "O_PATH", os.O_RDONLY) | os.O_DIRECTORY)
    try:
        with socket.socket(socket.AF_UNIX) as probe:
            probe.settimeout(CONNECT_TIMEOUT_S)
            probe.connect(f"/proc/self/fd/{descriptor}/{name}")
            credentials = probe.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _PEER_CREDENTIALS.size)
    finally:
        os.close(descriptor)
    pid, uid, _ = _PEER_CREDENTIALS.unpack(credentials)
    return pid, uid


def _read_small_file(path: Path, uid: int) -> bytes:
    """Read a regular file that ``uid`` owns.

    Checking the owner prevents an impostor from linking to a real node's file.
    """
    with open(os.open(str(path), os.O_RDONLY | os.O_NONBLOCK | os.O_NOCTTY), "rb") as file:
        found = os.fstat(file.fileno())
        if not stat.S_ISREG(found.st_mode) or found.st_uid != uid:
            raise PermissionError(f"{path} is not a regular file owned by user {uid}")
        return file.read(FILE_BYTES_MAX)


def _read_proc_status(process: Path) -> dict[str, str]:
    lines = (process / "status").read_text(errors="replace").split("\n")
    return dict(line.split(":", 1) for line in lines if ":" in line)


def get_process_owner(process: Path) -> list[int]:
    """Return the real UID and GID of a process. The owner of ``/proc/PID`` can differ from them."""
    status = _read_proc_status(process)
    return [int(status[kind].split()[0]) for kind in ("Uid", "Gid")]


def read_process_cmdline(process: Path) -> list[str]:
    """Return the command line of a process, or an empty list if it has exited."""
    try:
        line = (process / "cmdline").read_bytes().rstrip(b"\0 ").decode(errors="replace")
    except OSError:
        return []
    if "\0" in line:
        return line.split("\0")
    python, found, module = line.rpartition(" -P -m ")  # A forked process has a title instead of separate arguments.
    return [python, "-P", "-m", *module.split()] if found else line.split()


def certificate_has_node_id(certificate: str, node_id: str) -> bool:
    """Return whether the first certificate in a PEM file contains a node ID."""
    return node_id.encode() in _decode_pem_body(certificate)


def _decode_pem_body(text: str) -> bytes:
    body = text.partition("-----BEGIN ")[2].partition("-----")[2].partition("-----END")[0]
    try:
        return base64.b64decode("".join(body.split()))
    except ValueError:
        return b""


def compute_key_possession_proof(node: LocalNode) -> str | None:
    """Return, in hex, evidence that a node has its private key, or None if it runs as root or as the login user.

    The evidence is the public key derived from the key file, or the file itself if it is encrypted with the unlock key.
    """
    if node.owner[0] in (0, os.getuid()) or str(node.owner[0]) == os.environ.get("SUDO_UID"):
        return None
    content = _read_small_file(node.state_dir / "certificates" / "swarm-node.key", node.owner[0])
    if content.startswith(SEALED_KEY_PREFIX):
        return content.hex()
    return x25519_public_key(_decode_pem_body(content.decode(errors="replace"))[-32:]).hex()


def x25519_public_key(secret: bytes) -> bytes:
    """Derive a public key with the Montgomery ladder of RFC 7748, section 5. The standard library has no X25519."""
    prime, base = 2**255 - 19, 9
    scalar = int.from_bytes(secret, "little") & (2**254 - 8) | 2**254
    low, high = (1, 0), (base, 1)
    for position in reversed(range(255)):
        bit = scalar >> position & 1
        (x2, z2), (x3, z3) = (high, low) if bit else (low, high)
        plus, minus = (x2 + z2) ** 2, (x2 - z2) ** 2
        doubled = plus * minus % prime, (plus - minus) * (plus + 121665 * (plus - minus)) % prime
        left, right = (x3 - z3) * (x2 + z2), (x3 + z3) * (x2 - z2)
        added = (left + right) ** 2 % prime, base * (left - right) ** 2 % prime
        low, high = (added, doubled) if bit else (doubled, added)
    return (low[0] * pow(low[1], prime - 2, prime) % prime).to_bytes(32, "little")
