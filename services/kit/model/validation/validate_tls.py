"""Validates ports that use automatic TLS certificates."""

from __future__ import annotations

import re

from swarmbus.kit.model.networking.ingress import ANY, get_certificate_hostnames, is_tls
from swarmbus.kit.model.problems import Problems
from swarmbus.kit.model.specs import IngressConfig

NAMES_MAX = 100
"""Let's Encrypt's limit on the names in one certificate."""
HTTPS = re.compile(r"https://[^/?#\s]+(/\S*)?")
_SECRET = re.compile(r"[a-zA-Z0-9](?:[a-zA-Z0-9_.-]{0,62}[a-zA-Z0-9])?")


def check_tls_options(problems: Problems, path: str, ingress: IngressConfig) -> None:
    if ingress.http is not None:
        problems.check_minimum(f"{path}.http.hsts_s", ingress.http.hsts_s, 0)
        if ingress.http.hsts_s > 0 and not is_tls(ingress):
            hint = "remove it, or add tls=auto or tls-secret"
            problems.add(f"{path}.http.hsts_s", "is ignored by browsers without TLS", ingress.http.hsts_s, hint)
    if not ingress.tls_auto:
        return
    names = get_certificate_hostnames(ingress)
    where = f"{path}.tls_auto"
    if not names:
        problems.add(where, "requires host names for the certificate", hint="add host=shop.example.org")
    elif len(names) > NAMES_MAX:
        problems.add(where, f"has {len(names)} names, but the limit is {NAMES_MAX}", hint="use several services")
    elif ANY in names:
        problems.add(
            where,
            "requires host names for the certificate",
            ANY,
            "list each host, or use *.example.org for an entire domain",
        )
    elif not _SECRET.fullmatch(ingress.tls_secret):
        hint = "choose a shorter name for it with tls-secret"
        problems.add(f"{path}.tls_secret", "is not a valid name for the certificate's secret", ingress.tls_secret, hint)
