"""Settings of the web process."""

from __future__ import annotations

from pathlib import Path

from swarmbus.kit.lifecycle.settings import ProcessSettings


class WebSettings(ProcessSettings):
    listen_http: str = ""
    """Comma-separated listen addresses, each ``unix:///path``, ``host:port``, or ``https://host:port``."""
    listen_control_api: str = ""
    """The node's control socket. Defaults to ``control.sock`` in the state directory."""
    http_tls_dir: str = ""
    """Directory with cert.pem, key.pem, and optionally ca.pem.

    If set, TCP listeners use TLS. Client certificates from the CA in ca.pem grant full access.
    """
    http_token_file: str = ""
    """File with a token that lets TCP clients without a certificate view values and make changes."""
    docker_socket: str = ""
    """The socket of the node's container engine. If empty, no engine is used."""
    overlay_port: int = 0
    """UDP port for overlay traffic between nodes."""
    control_timeout_s: float = 10.0
    """How long a request waits for a response from the cluster, including retries."""

    @property
    def control_socket(self) -> str:
        return self.listen_control_api or str(self.state_dir / "control.sock")

    @property
    def listen_addresses(self) -> tuple[str, ...]:
        return tuple(part.strip() for part in self.listen_http.split(",") if part.strip())

    @property
    def token_file(self) -> Path | None:
        return Path(self.http_token_file) if self.http_token_file else None
