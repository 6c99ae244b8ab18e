"""Requests the published dashboard from this host, as a browser would. The request carries no credentials."""

from __future__ import annotations

import http.client
import socket
import ssl
from http import HTTPStatus
from typing import Final, NamedTuple

from swarmbus.features.dashboard_access.core.service import CLUSTER_HEADER, Site
from swarmbus.kit.runtime.blocking_http import open_response
from swarmbus.kit.runtime.tls import create_client_context

TIMEOUT_S: Final = 5.0
_UNKNOWN_ISSUER: Final = frozenset({18, 19, 20, 21})
"""OpenSSL's verification errors for a self-signed certificate, or for an issuer that this host doesn't trust."""


class SiteCheck(NamedTuple):
    problem: str = ""
    hint: str = ""
    is_trusted: bool = True
    """Whether this host trusts the certificate's issuer, which may be a private CA."""


def check_site(site: Site, marker: str) -> SiteCheck:
    """Return the reason that a site doesn't serve this cluster's dashboard, if there is one. Blocks."""
    dns_hint = f"point the DNS record of {site.host} to this cluster's managers only"
    tls, is_trusted = create_client_context(), True
    try:
        try:
            status, found = _request_page(site, tls)
        except ssl.SSLCertVerificationError as error:
            if error.verify_code not in _UNKNOWN_ISSUER:
                raise
            tls.check_hostname, tls.verify_mode, is_trusted = False, ssl.CERT_NONE, False
            status, found = _request_page(site, tls)
    except socket.gaierror:
        return SiteCheck(f"this host cannot resolve {site.host}", dns_hint)
    except ssl.SSLCertVerificationError as error:
        return SiteCheck(f"the certificate of {site.url} is invalid: {error.verify_message}", dns_hint)
    except (OSError, http.client.HTTPException) as error:
        reason = getattr(error, "strerror", "") or type(error).__name__
        hint = f"{dns_hint}, and allow port {site.port}/tcp in its firewalls"
        return SiteCheck(f"cannot load {site.url} from this host: {reason}", hint)
    if found != marker:
        return SiteCheck(f"{site.url} responds with status {status}, but not from this cluster's dashboard", dns_hint)
    if status != HTTPStatus.OK:
        return SiteCheck(f"{site.url} responds with status {status}")
    return SiteCheck(is_trusted=is_trusted)


def resolve_addresses(host: str) -> set[str]:
    """Return a name's addresses, or none if this host can't resolve it. Blocks."""
    try:
        return {str(each[4][0]) for each in socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)}
    except OSError:
        return set()


def _request_page(site: Site, tls: ssl.SSLContext) -> tuple[int, str]:
    connection = http.client.HTTPSConnection(site.host, site.port, timeout=TIMEOUT_S, context=tls)
    with open_response(connection, "/") as response:
        return response.status, response.getheader(CLUSTER_HEADER, "")
