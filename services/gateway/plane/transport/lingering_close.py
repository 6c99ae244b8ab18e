"""Gracefully closes an HTTP connection whose client is still sending data after the final response.

Created by ``http1_flow`` and ``http2_flow``.

The remaining input is drained, because the kernel would otherwise reset the connection and discard the response.

Invariant: draining takes at most ``LINGER_S``.
"""

from __future__ import annotations

import contextlib
import os
import socket
from collections.abc import Callable

from swarmbus.gateway.plane.transport.framed_tls import FramedTlsSocket
from swarmbus.gateway.plane.transport.relay import SharedWorkerResources
from swarmbus.gateway.plane.transport.tls_stream import TlsStream

LINGER_S = 2.0
READS_PER_TURN = 16


class LingeringClose:
    def __init__(
        self,
        shared: SharedWorkerResources,
        sock: socket.socket | FramedTlsSocket | TlsStream,
        closed: Callable[[], None],
    ) -> None:
        """``closed`` is called when the socket is closed."""
        self._shared = shared
        self._sock = sock
        self._closed = closed
        self._timer = shared.loop.call_later(LINGER_S, self.abort)
        shared.loop.set_handler(sock.fileno(), self._on_event)

    def start(self) -> None:
        try:
            with contextlib.suppress(BlockingIOError):  # The send buffer may have no space for the TLS close.
                self._sock.shutdown(socket.SHUT_WR)
        except OSError:
            self.abort()
        else:
            self._discard_input()

    def abort(self) -> None:
        self._timer.cancel()
        self._shared.loop.close_later(self._sock)
        self._closed()

    def _on_event(self, events: int) -> None:
        del events
        self._discard_input()

    def _discard_input(self) -> None:
        if self._timer.cancelled:
            return
        try:
            for _ in range(READS_PER_TURN):
                # Bypass TLS, which reports an error for data that arrives after the gateway's close_notify.
                if not os.readv(self._sock.fileno(), (self._shared.buffer,)):
                    self.abort()
                    return
        except BlockingIOError:
            return
        except OSError:
            self.abort()
            return
        self._shared.loop.call_soon(self._discard_input)
