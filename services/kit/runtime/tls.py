"""Creates the TLS contexts for connections to servers outside the cluster."""

from __future__ import annotations

import ssl


def create_client_context(*, cafile: str | None = None, cadata: str | None = None) -> ssl.SSLContext:
    """Return a context that verifies servers with these CAs, or else with the host's."""
    context = ssl.create_default_context(cafile=cafile, cadata=cadata)
    # Strict verification rejects private CAs that curl and browsers accept, such as those of `openssl req -x509`.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context
