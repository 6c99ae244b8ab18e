"""Relays connections to a manager's control socket through sudo, for an ssh user who can't open that socket directly.

The relay runs on the manager's host.

It opens a socket that only that user can access, and forwards each connection to the control socket. ``ssh_tunnel``
sends this file's source to the host, so it must use only the standard library. It exits when its standard input closes.
"""

from __future__ import annotations

import asyncio
import os
import sys


async def main(control: str, own: str) -> None:
    async def forward_stream(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            while data := await reader.read(65536):
                writer.write(data)
                await writer.drain()
        except OSError:
            pass
        finally:
            writer.close()

    async def relay_connection(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            upstream_reader, upstream_writer = await asyncio.open_unix_connection(control)
        except OSError:
            writer.close()
            return
        await asyncio.gather(forward_stream(reader, upstream_writer), forward_stream(upstream_reader, writer))

    os.umask(0o177)
    await asyncio.start_unix_server(relay_connection, own)
    try:
        os.chown(own, int(os.environ["SUDO_UID"]), -1)
        sys.stdout.write("r")
        sys.stdout.flush()
        await asyncio.get_running_loop().run_in_executor(None, sys.stdin.buffer.read)
    finally:
        os.unlink(own)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:3]))
