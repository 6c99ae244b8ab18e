"""Tests that the data plane closes the connections to a task that has lost its lease."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from swarmbus.gateway.core.http import http2_session as h2s
from swarmbus.gateway.plane.messages import PortSettings
from tests.support.clients.http2_client import frame
from tests.support.components.stepped_plane import HTTP, TCP, SteppedPlane, has_data, stepped_plane
from tests.support.nodes.data_plane import HOST

local_and_remote = pytest.mark.parametrize("is_remote", [False, True], ids=["local", "remote"])
http_and_tcp = pytest.mark.parametrize("settings", [HTTP, TCP], ids=["http", "tcp"])


@pytest.fixture
def plane(tmp_path: Path) -> Iterator[SteppedPlane]:
    with stepped_plane(tmp_path) as running:
        yield running


@local_and_remote
@http_and_tcp
@pytest.mark.parametrize("is_released", [False, True])
def test_waiting_client_is_disconnected_when_holder_changes(
    plane: SteppedPlane, settings: PortSettings, is_remote: bool, is_released: bool
) -> None:
    old, new = plane.add_task("old", is_remote=is_remote), plane.add_task("new")
    plane.route(settings, old, holder_id="old")
    client = plane.send("/hang")
    plane.run_until(lambda: old.hanging)
    # A table can lack the holder's address for a moment, as after a leader change.
    plane.route(settings, holder_id="old")
    plane.route(settings, old, holder_id="old")
    plane.advance(1.0)
    assert not has_data(client)
    if is_released:
        plane.route(settings, holder_id="")
    else:
        plane.route(settings, new, holder_id="new")
    assert plane.receive(client) == b""
    plane.run_until(lambda: not old.connections)
    waiting = plane.send()
    plane.advance(1.0)
    plane.route(settings, new, holder_id="new")
    assert plane.receive(waiting, 0.01).endswith(b"new")


@local_and_remote
def test_websocket_is_disconnected_when_holder_changes(plane: SteppedPlane, is_remote: bool) -> None:
    plane.route(HTTP, plane.add_task("old", is_remote=is_remote), holder_id="old")
    client = plane.send("/upgrade", "Connection: upgrade", "Upgrade: echo")
    assert plane.receive(client).startswith(b"HTTP/1.1 101")
    plane.route(HTTP, holder_id="")
    assert plane.receive(client) == b""


def test_http2_stream_is_reset_when_holder_changes(plane: SteppedPlane) -> None:
    old = plane.add_task("old")
    plane.route(HTTP, old, holder_id="old")
    client = plane.connect()
    get_hang = b"\x82\x86\x04\x05/hang\x01\x04shop"
    request = frame(h2s.HEADERS, h2s.END_HEADERS | h2s.END_STREAM, 1, get_hang)
    client.sendall(h2s.PREFACE + frame(h2s.SETTINGS, 0, 0, b"") + request)
    plane.run_until(lambda: old.hanging)
    plane.advance()
    plane.receive(client)
    plane.route(HTTP, holder_id="")
    assert plane.receive(client)[3] == h2s.RST_STREAM


def test_pending_dial_goes_to_new_holder_without_timeout(plane: SteppedPlane) -> None:
    old, new = plane.add_task("old", listens=False), plane.add_task("new")
    old.listener.listen(0)
    with socket.create_connection(old.listener.getsockname()):  # The backlog is now full, so further clients hang.
        plane.route(TCP, old, holder_id="old")
        client = plane.send()
        plane.run_until(lambda: any(target.open for target in plane.near.list_backends()))
        plane.route(TCP, new, holder_id="new")
        assert plane.receive(client).endswith(b"new")


@local_and_remote
def test_connection_through_slot_port_stays_open_when_holder_changes(plane: SteppedPlane, is_remote: bool) -> None:
    old = plane.add_task("old", is_remote=is_remote)
    plane.route(TCP, old, holder_id="old")
    plane.route(TCP, old, key="2/tcp")
    with socket.create_connection((HOST, plane.listen("2/tcp"))) as member:
        member.setblocking(False)
        assert plane.fetch(client=member) == plane.fetch() == "200 old"
        plane.route(TCP, plane.add_task("new"), holder_id="new")
        assert plane.fetch(client=member) == "200 old"
