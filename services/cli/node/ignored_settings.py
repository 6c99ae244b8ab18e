"""Finds the flags of ``supervisor up`` that have no effect, given the node's state and its other settings."""

from __future__ import annotations

from collections.abc import Container, Iterator

from swarmbus.supervisor.config import NodeSettings


def find_ignored_settings(settings: NodeSettings, flags: Container[str]) -> Iterator[str]:
    """Yield a warning for each of the typed flags that has no effect.

    Environment variables and the settings file aren't checked, because they are meant to stay the same across restarts.
    """
    is_restart = settings.has_joined_cluster
    has_tcp_listener = any(not each.startswith("unix://") for each in settings.listen_http)
    has_plain_listener = not settings.http_tls_dir and any(
        not each.startswith(("unix://", "https://")) for each in settings.listen_http
    )
    for names, is_ignored, reason in (
        (
            ("--autolock", "--default-addr-pool", "--external-ca"),
            is_restart or bool(settings.join_addr),
            "unless the node creates a cluster: use `swarmctl cluster update`",
        ),
        (("--availability",), is_restart, "after the node has joined: use `swarmctl node update`"),
        (("--unlock-key", "--unlock-key-file"), not is_restart, "on a new node"),
        (("--http-token-file",), not settings.listen_http, "without --listen-http"),
        (("--http-token-file",), has_tcp_listener and not has_plain_listener, "with HTTPS: sign in as a user"),
        (("--http-tls-dir",), not has_tcp_listener, "without --listen-http HOST:PORT"),
        (("--log-file-size", "--log-file-age", "--log-files"), not settings.log_file, "without --log-file"),
    ):
        yield from (f"{name} has no effect {reason}" for name in names if is_ignored and name in flags)
