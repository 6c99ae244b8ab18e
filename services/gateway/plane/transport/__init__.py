"""The event loop, sockets, and TLS streams that every proxy uses."""
