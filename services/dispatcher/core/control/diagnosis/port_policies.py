"""Explains that a port responds with status 503 because of maintenance mode, or because its login can't be checked."""

from __future__ import annotations

from collections.abc import Iterator

from swarmbus.dispatcher.core.sessions.route_policies import find_login_route_key, read_password_hashes
from swarmbus.kit.messages.diagnosis import Finding
from swarmbus.kit.model.networking.ingress import effective_port
from swarmbus.kit.model.networking.port_policies import HTPASSWD_HINT, parse_forward_auth
from swarmbus.kit.model.objects import Service
from swarmbus.kit.state.view import StoreView


def diagnose_port_policies(view: StoreView, service: Service) -> Iterator[Finding]:
    about = f"service {service.name}"
    for port in () if service.endpoint is None else service.endpoint.ports:
        http = effective_port(port, service.spec.annotations.labels).ingress.http
        if http is None:
            continue
        effect = f"port {port.published_port} responds to every request with status 503"
        if http.maintenance:
            remedy = "remove the port's maintenance option or label"
            yield Finding(
                about=about, state="in maintenance mode", waits_for=f"maintenance to end: {effect}", remedy=remedy
            )
        if http.basic_auth_secret and not read_password_hashes(view, http.basic_auth_secret):
            waits_for = f"a valid htpasswd file in secret {http.basic_auth_secret}: {effect}"
            yield Finding(about=about, state="cannot check logins", waits_for=waits_for, remedy=HTPASSWD_HINT)
        if (login := parse_forward_auth(http.forward_auth)) and not find_login_route_key(view, http.forward_auth):
            yield Finding(
                about=about,
                state="cannot check logins",
                waits_for=f"service {login.service} to publish its port {login.port}: {effect}",
                remedy=f"run {login.service} with that port published in ingress mode, without h2c or TLS passthrough",
            )
