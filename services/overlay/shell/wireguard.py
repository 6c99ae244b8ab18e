"""Manages the tunnel to other nodes: a WireGuard device, implemented by the kernel or by ``wireguard-go``.

WireGuard's table of allowed IPs maps each task's address to its node, and rejects packets that any other node sends
from that address. The ``wg`` tool isn't used, because it replaces a peer's whole address list instead of adding to it,
which drops packets. The private key is stored only in the device, and a restarted process reads it from there.
"""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import os
import socket
import struct
from collections.abc import Callable, Iterable, Iterator, Mapping
from ipaddress import ip_address
from pathlib import Path
from typing import Protocol

from msgspec import Struct, field

from swarmbus.kit import portable
from swarmbus.kit.messages.overlay import OverlayPeer
from swarmbus.kit.model.text import bracket_host
from swarmbus.kit.runtime.host.processes import has_our_privileges
from swarmbus.overlay.core.kernel_state import LEARNED

KEEPALIVE_S, NAT_KEEPALIVE_S = 25, 5
"""The WireGuard keepalive intervals. After its router's address changes, only a node behind NAT can reopen the path."""
ADDRESSES_PER_MESSAGE = 400
"""The maximum number of allowed IPs in one netlink message, because a netlink attribute holds at most 64 KiB."""
TIMEOUT_S, CHECK_INTERVAL_S = 10.0, 0.01
BUFFER_BYTES = 7 << 20
"""The UDP socket buffer size for ``wireguard-go``, which matches the size that its newer releases request.

With the default buffers, a busy host drops a tenth of the packets.
"""

Endpoint = tuple[str, int]


class WireGuardDeviceState(Struct):
    private_key: bytes = bytes(32)
    port: int = 0
    ends: dict[bytes, Endpoint] = field(default_factory=dict)
    allowed: dict[str, bytes] = field(default_factory=dict)
    last_handshake: dict[bytes, float] = field(default_factory=dict)
    """The wall-clock time of each peer's last handshake. Handshakes occur every two minutes while traffic flows."""


class WireGuardTunnel(Protocol):
    def read(self) -> WireGuardDeviceState:
        """Return the device's configuration."""

    def configure(self, private_key: bytes, port: int) -> None:
        """Set the private key and the UDP listen port."""

    def add(self, ends: Mapping[bytes, Endpoint], allowed: Mapping[str, bytes], keepalive_s: int = KEEPALIVE_S) -> None:
        """Set the given peer endpoints and allowed addresses, and leave all others unchanged.

        Assigning an address to a peer immediately removes it from its previous peer.
        """

    def remove_peers(self, keys: Iterable[bytes]) -> None:
        """Remove peers."""


def list_device_peers(device: WireGuardDeviceState) -> dict[bytes, OverlayPeer]:
    """Return the peers that have an endpoint, by key."""
    return {
        key: OverlayPeer(addr=host, port=port, last_handshake_at=device.last_handshake.get(key, 0.0))
        for key, (host, port) in device.ends.items()
        if host
    }


def _group_allowed_ips_by_peer(ends: Mapping[bytes, Endpoint], allowed: Mapping[str, bytes]) -> dict[bytes, list[str]]:
    found: dict[bytes, list[str]] = {key: [] for key in ends}
    for address, key in allowed.items():
        found.setdefault(key, []).append(address)
    return found


async def wait_until_ready(socket_path: Path) -> None:
    """Wait until ``wireguard-go`` responds to a configuration request.

    A successful connection isn't enough, because it accepts connections before its device exists.
    """
    async with asyncio.timeout(TIMEOUT_S):
        while True:
            with contextlib.suppress(OSError):
                reader, writer = await asyncio.open_unix_connection(socket_path)
                try:
                    writer.write(b"get=1\n\n")
                    if await reader.readline():
                        return
                finally:
                    writer.close()
            await asyncio.sleep(CHECK_INTERVAL_S)


class UserspaceTunnel:
    """A ``wireguard-go`` device, configured through its control socket."""

    def __init__(self, socket_path: Path) -> None:
        self._path = socket_path

    def read(self) -> WireGuardDeviceState:
        found, key = WireGuardDeviceState(), b""
        for name, _, value in (sock.partition("=") for sock in self._send_control_request("get=1\n\n")):
            match name:
                case "private_key":
                    found.private_key = bytes.fromhex(value)
                case "listen_port":
                    found.port = int(value)
                case "public_key":
                    key = bytes.fromhex(value)
                    found.ends[key] = LEARNED
                case "endpoint":
                    host, _, port = value.rpartition(":")
                    found.ends[key] = (host.strip("[]"), int(port))
                case "last_handshake_time_sec":
                    found.last_handshake[key] = float(value)
                case "allowed_ip":
                    found.allowed[value.partition("/")[0]] = key
                case _:
                    pass
        return found

    def configure(self, private_key: bytes, port: int) -> None:
        self._send_control_request(f"set=1\nprivate_key={private_key.hex()}\nlisten_port={port}\n\n")
        enlarge_udp_buffers(self._path.stem)

    def add(self, ends: Mapping[bytes, Endpoint], allowed: Mapping[str, bytes], keepalive_s: int = KEEPALIVE_S) -> None:
        lines = ["set=1"]
        for key, addresses in _group_allowed_ips_by_peer(ends, allowed).items():
            lines.append(f"public_key={key.hex()}")
            if ends.get(key, LEARNED) != LEARNED:
                host, port = ends[key]
                lines.append(f"endpoint={bracket_host(host)}:{port}")
                lines.append(f"persistent_keepalive_interval={keepalive_s}")
            lines += [f"allowed_ip={address}/{ip_address(address).max_prefixlen}" for address in addresses]
        self._send_control_request("\n".join(lines) + "\n\n")
        if ends:
            enlarge_udp_buffers(self._path.stem)

    def remove_peers(self, keys: Iterable[bytes]) -> None:
        self._send_control_request("set=1\n" + "".join(f"public_key={key.hex()}\nremove=true\n" for key in keys) + "\n")

    def _send_control_request(self, request: str) -> list[str]:
        with socket.socket(socket.AF_UNIX) as sock:
            sock.settimeout(TIMEOUT_S)
            sock.connect(str(self._path))
            sock.sendall(request.encode())
            response = b""
            while not response.endswith(b"\n\n"):
                more = sock.recv(1 << 16)
                if not more:
                    break
                response += more
        *lines, last = response.decode().split()
        if last != "errno=0":
            raise OSError(f"wireguard-go rejected the request: {last}")
        return lines


_PIDFD_GETFD = 438
_SEND_BUFFER_FORCE, _RECEIVE_BUFFER_FORCE = 32, 33
_LIBC = ctypes.CDLL(None, use_errno=True)


def enlarge_udp_buffers(tunnel: str) -> None:
    """Enlarge the UDP buffers of ``wireguard-go``, which opens its sockets when the device comes up or gets a port."""
    for process in Path("/proc").glob("[0-9]*"):
        # The process or its socket may have disappeared in the meantime.
        with contextlib.suppress(OSError):
            argv = (process / "cmdline").read_bytes().split(b"\0")
            if argv[0].endswith(b"wireguard-go") and tunnel.encode() in argv and has_our_privileges(process):
                _enlarge_process_buffers(process)


def _enlarge_process_buffers(process: Path) -> None:
    handle = portable.pidfd_open(int(process.name))
    try:
        for entry in (process / "fd").iterdir():
            if not os.readlink(entry).startswith("socket:"):
                continue
            copy = _LIBC.syscall(_PIDFD_GETFD, handle, int(entry.name), 0)
            if copy < 0:
                raise OSError(ctypes.get_errno(), "cannot duplicate a socket descriptor from the wireguard-go process")
            with socket.socket(fileno=copy) as sock:
                if sock.family in {socket.AF_INET, socket.AF_INET6}:
                    sock.setsockopt(socket.SOL_SOCKET, _RECEIVE_BUFFER_FORCE, BUFFER_BYTES)
                    sock.setsockopt(socket.SOL_SOCKET, _SEND_BUFFER_FORCE, BUFFER_BYTES)
    finally:
        os.close(handle)


_REQUEST, _ACK, _DUMP = 0x1, 0x4, 0x300
_ERROR, _DONE, _CONTROL = 2, 3, 0x10
_NESTED, _KIND = 0x8000, 0x3FFF
_GENERIC = 16
_GET_DEVICE, _SET_DEVICE = 0, 1
_NAME, _PRIVATE_KEY, _PORT, _PEERS = 2, 3, 6, 8
_PEER_KEY, _PEER_FLAGS, _PEER_END, _PEER_KEEPALIVE, _PEER_LAST_HANDSHAKE, _PEER_ALLOWED = 1, 3, 4, 5, 6, 9
_FAMILY, _ADDRESS, _PREFIX = 1, 2, 3
_REMOVE_PEER = struct.pack("I", 1)


class KernelTunnel:
    """A kernel WireGuard device, configured through netlink (linux/wireguard.h)."""

    def __init__(self, name: str, inside: Callable[[Callable[[], socket.socket]], socket.socket]) -> None:
        """``inside`` calls a function in the device's network namespace, to open a netlink socket there.

        Each request opens its own socket, because a socket that stayed open would keep a removed namespace alive.
        """
        self._name = _pack_netlink_attribute(_NAME, name.encode() + b"\0")
        self._inside = inside
        reply = self._netlink_request(_CONTROL, 3, _pack_netlink_attribute(2, b"wireguard\0"))
        self._family = struct.unpack_from("H", dict(_parse_netlink_attributes(reply[0][4:]))[1])[0]

    def read(self) -> WireGuardDeviceState:
        found, key = WireGuardDeviceState(), b""
        for part in self._netlink_request(self._family, _GET_DEVICE, self._name, _DUMP):
            for kind, data in _parse_netlink_attributes(part[4:]):
                if kind == _PRIVATE_KEY:
                    found.private_key = data
                elif kind == _PORT:
                    found.port = struct.unpack("H", data)[0]
                elif kind == _PEERS:
                    for _, peer in _parse_netlink_attributes(data):
                        key = _parse_peer_attributes(found, dict(_parse_netlink_attributes(peer)), key)
        return found

    def configure(self, private_key: bytes, port: int) -> None:
        self._set_device_attributes(
            _pack_netlink_attribute(_PRIVATE_KEY, private_key) + _pack_netlink_attribute(_PORT, struct.pack("H", port))
        )

    def add(self, ends: Mapping[bytes, Endpoint], allowed: Mapping[str, bytes], keepalive_s: int = KEEPALIVE_S) -> None:
        for key, addresses in _group_allowed_ips_by_peer(ends, allowed).items():
            peer = _pack_netlink_attribute(_PEER_KEY, key)
            if ends.get(key, LEARNED) != LEARNED:
                peer += _pack_netlink_attribute(_PEER_END, _pack_endpoint(ends[key]))
                peer += _pack_netlink_attribute(_PEER_KEEPALIVE, struct.pack("H", keepalive_s))
            for start in range(0, max(1, len(addresses)), ADDRESSES_PER_MESSAGE):
                batch = b"".join(
                    _pack_nested_attribute(0, _pack_allowed_ip(each))
                    for each in addresses[start : start + ADDRESSES_PER_MESSAGE]
                )
                self._set_device_attributes(
                    _pack_nested_attribute(
                        _PEERS, _pack_nested_attribute(0, peer + _pack_nested_attribute(_PEER_ALLOWED, batch))
                    )
                )

    def remove_peers(self, keys: Iterable[bytes]) -> None:
        for key in keys:
            self._set_device_attributes(
                _pack_nested_attribute(
                    _PEERS,
                    _pack_nested_attribute(
                        0, _pack_netlink_attribute(_PEER_KEY, key) + _pack_netlink_attribute(_PEER_FLAGS, _REMOVE_PEER)
                    ),
                )
            )

    def _set_device_attributes(self, attributes: bytes) -> None:
        self._netlink_request(self._family, _SET_DEVICE, self._name + attributes, _ACK)

    def _netlink_request(self, family: int, command: int, body: bytes, flags: int = 0) -> list[bytes]:
        body = struct.pack("BBH", command, 1, 0) + body
        with self._inside(lambda: socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, _GENERIC)) as sock:
            sock.settimeout(TIMEOUT_S)
            sock.send(struct.pack("IHHII", len(body) + 16, family, _REQUEST | flags, 0, 0) + body)
            return _read_netlink_response(sock, is_multipart=bool(flags))


def _read_netlink_response(sock: socket.socket, *, is_multipart: bool) -> list[bytes]:
    """Return the messages of a netlink response. A multipart response ends with an explicit marker."""
    response: list[bytes] = []
    while True:
        data = sock.recv(1 << 18)
        while data:
            size, kind = struct.unpack_from("IH", data)
            if kind == _ERROR and (code := -struct.unpack_from("i", data, 16)[0]):
                raise OSError(code, "the kernel rejected a change to the WireGuard tunnel configuration")
            if kind in {_ERROR, _DONE}:
                return response
            response.append(data[16:size])
            data = data[_align_to_4_bytes(size) :]
        if not is_multipart:
            return response


def _parse_peer_attributes(found: WireGuardDeviceState, peer: dict[int, bytes], before: bytes) -> bytes:
    """Add a peer's attributes to ``found``, and return the peer's key.

    A peer with many addresses arrives in several parts, and only the first has all attributes. ``before`` is the key
    from the previous part.
    """
    key = peer.get(_PEER_KEY, before)
    found.ends.setdefault(key, LEARNED)
    if _PEER_END in peer:
        found.ends[key] = _unpack_endpoint(peer[_PEER_END])
    if _PEER_LAST_HANDSHAKE in peer:
        found.last_handshake[key] = float(struct.unpack_from("q", peer[_PEER_LAST_HANDSHAKE])[0])
    for _, each in _parse_netlink_attributes(peer.get(_PEER_ALLOWED, b"")):
        found.allowed[str(ip_address(dict(_parse_netlink_attributes(each))[_ADDRESS]))] = key
    return key


def _unpack_endpoint(data: bytes) -> Endpoint:
    family, port = struct.unpack_from("=H", data)[0], struct.unpack_from("!H", data, 2)[0]
    return str(ip_address(data[4:8] if family == socket.AF_INET else data[8:24])), port


def _pack_endpoint(end: Endpoint) -> bytes:
    host, port = ip_address(end[0]), struct.pack("!H", end[1])
    if host.version == 4:
        return struct.pack("=H", socket.AF_INET) + port + host.packed + bytes(8)
    return struct.pack("=H", socket.AF_INET6) + port + bytes(4) + host.packed + bytes(4)


def _pack_allowed_ip(text: str) -> bytes:
    address = ip_address(text)
    family = socket.AF_INET if address.version == 4 else socket.AF_INET6
    return (
        _pack_netlink_attribute(_FAMILY, struct.pack("H", family))
        + _pack_netlink_attribute(_ADDRESS, address.packed)
        + _pack_netlink_attribute(_PREFIX, bytes([address.max_prefixlen]))
    )


def _pack_netlink_attribute(kind: int, data: bytes) -> bytes:
    return struct.pack("HH", len(data) + 4, kind) + data + bytes(-len(data) % 4)


def _pack_nested_attribute(kind: int, data: bytes) -> bytes:
    return _pack_netlink_attribute(kind | _NESTED, data)


def _parse_netlink_attributes(data: bytes) -> Iterator[tuple[int, bytes]]:
    while len(data) >= 4:
        size, kind = struct.unpack_from("HH", data)
        yield kind & _KIND, data[4:size]
        data = data[_align_to_4_bytes(size) :]


def _align_to_4_bytes(size: int) -> int:
    return (size + 3) & ~3
