"""Entry points of a volume move's two tasks, one on each node. The gateways forward the connection between them."""

from __future__ import annotations

import os
import signal
import socket
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO, Final, cast

from swarmbus.features.volume_moves.programs.protocol import STREAM_BYTES
from swarmbus.features.volume_moves.programs.receiver import VolumeReceiver
from swarmbus.features.volume_moves.programs.sender import TransferPassStats, VolumeSender
from swarmbus.features.volume_moves.system_tasks import MOVE_SECRET
from swarmbus.kit.errors import FailedPrecondition, SwarmError
from swarmbus.kit.model.storage.volume_copies import VOLUME_PATH_VARIABLE
from swarmbus.kit.model.syntax.time_format import format_size
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.kit.runtime.host.local_address import LOOPBACK

CONNECT_TIMEOUT_S: Final = 60.0
"""How long the sender tries to reach the receiver. The receiver's port must first propagate to every gateway."""
CHECK_INTERVAL_S: Final = 0.1
IDLE_S: Final = 600.0
"""Idle timeout of a connection. It allows time for a slow disk to flush."""
LAST_PASS_TIMEOUT_S: Final = 15.0
"""Idle timeout of the final transfer pass, during which the tasks that use the volume are stopped.

After it expires, the connection is considered broken, and the tasks restart on the source node.
"""
ACCEPT_TIMEOUT_S: Final = 3600.0
"""How long the receiver waits for a sender to connect.

The wait is limited because the client that started the move may be gone, and the partial copy's disk space must be
freed.
"""
RECONNECTS_MAX: Final = 3
"""Maximum number of times that the sender reconnects after a broken connection, before the final transfer pass."""
LINGER_S: Final = 2.0
"""How long the receiver keeps a failed connection open, so that its error message reaches the sender."""
SENDER_NICENESS: Final = 10
"""Niceness increment of the sender while tasks use the volume."""


def run_sender_task(port: int, *, is_last: bool) -> None:
    """Send this node's volume to the receiver at a port. Raises FailedPrecondition."""
    if not is_last:
        os.nice(SENDER_NICENESS)
    # Turn SIGTERM into an exception, so that cleanup code restores any file mode that was changed to allow reading.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    send_volume(os.environ[VOLUME_PATH_VARIABLE], port, _read_secret(), is_last=is_last)


def send_volume(top: str, port: int, secret: str, *, is_last: bool) -> None:
    """Connect to the receiver and send a directory. Raises FailedPrecondition.

    The local gateway can accept a connection and then drop it because it has no route to the receiver yet. Therefore, a
    failed handshake is retried like a failed connection attempt. The final pass (``is_last``) isn't resumed after a
    broken connection, because the volume's tasks are stopped during that pass.
    """
    clock = SystemClock()
    started_at = clock.monotonic()

    def report_progress(sent: TransferPassStats) -> None:
        took = clock.monotonic() - started_at
        print(
            f"sent {format_size(sent.sent_bytes)} of {format_size(sent.read_bytes)} in changed files after {took:.1f} s",
            flush=True,
        )

    deadline, reconnects = started_at + (LAST_PASS_TIMEOUT_S if is_last else CONNECT_TIMEOUT_S), 0
    while True:
        sender = None
        try:
            link = socket.create_connection((LOOPBACK, port), timeout=LAST_PASS_TIMEOUT_S if is_last else IDLE_S)
            with link, _open_buffered_stream(link) as stream:
                sender = VolumeSender(top, stream)
                sender.perform_handshake(secret, is_last=is_last)
                if is_last:
                    report_progress(sender.send_pass(is_last=True))
                else:
                    sender.send_precopy_passes(report_progress)
        except ConnectionError as error:
            if sender is not None and sender.is_authenticated:
                reconnects += 1
                deadline = clock.monotonic() + CONNECT_TIMEOUT_S
            if reconnects > (0 if is_last else RECONNECTS_MAX) or clock.monotonic() > deadline:
                raise FailedPrecondition(
                    f"cannot move the volume: the destination node closed the connection: {error}"
                ) from None
            time.sleep(CHECK_INTERVAL_S)  # noqa: TID251 - retry delay
        except TimeoutError:
            raise FailedPrecondition("cannot move the volume: the destination node stopped responding") from None
        else:
            return


@contextmanager
def _open_buffered_stream(link: socket.socket) -> Iterator[BinaryIO]:
    """Yield a buffered stream. Unflushed data is discarded at the end, so that closing can't block or hide an error."""
    stream = link.makefile("rwb", buffering=STREAM_BYTES)
    try:
        yield cast("BinaryIO", stream)
    finally:
        with suppress(OSError):
            link.shutdown(socket.SHUT_WR)
        with suppress(OSError):
            stream.close()


def serve_connection(receiver: VolumeReceiver, link: socket.socket) -> None:
    """Serve one sender, and log the reason if that fails."""
    link.settimeout(IDLE_S)
    try:
        with _open_buffered_stream(link) as stream:
            receiver.serve(stream)
    except (SwarmError, OSError) as error:
        print(f"transfer failed: {error}", flush=True)
        # Read and discard the sender's remaining data before closing. Closing a socket with unread data resets the
        # connection, and a gateway could then drop the error message.
        clock = SystemClock()
        deadline = clock.monotonic() + LINGER_S
        link.settimeout(LINGER_S)
        with suppress(OSError):
            while link.recv(STREAM_BYTES) and clock.monotonic() < deadline:
                pass


def run_receiver_task(port: int, *, replaces: bool) -> None:
    """Receive a complete volume from a sender that authenticates with the secret created for this volume move.

    If the move fails, remove the partial copy.
    """
    receiver = VolumeReceiver(Path(os.environ[VOLUME_PATH_VARIABLE]), _read_secret(), replaces=replaces)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    receiver.create_staging_directory()
    try:
        with socket.create_server((LOOPBACK, port)) as listener:
            listener.settimeout(ACCEPT_TIMEOUT_S)
            while not receiver.is_done:
                try:
                    link, _ = listener.accept()
                except TimeoutError:
                    raise FailedPrecondition("timed out waiting for the sender of the volume to connect") from None
                with link:
                    serve_connection(receiver, link)
    finally:
        # Ignore SIGTERM so that the cleanup can finish while the receiver's service is being removed.
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        receiver.remove_staging_and_old_copy()


def _read_secret() -> str:
    return Path(os.environ["SWARMBUS_SECRETS_DIR"], MOVE_SECRET).read_text(encoding="ascii").strip()
