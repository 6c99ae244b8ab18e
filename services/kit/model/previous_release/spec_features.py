"""Names the groups of spec fields that a client may not know.

Such a client drops these fields when it reads a spec, so its update would remove them. A client therefore lists the
features that an update removes, and the leader rejects an update that removes any other feature.

A 0.5.0 client knows all except ``public-ports``, and a 0.5.0 leader requires the names of the others. They are also
the only way to recognize an unsupported client, because no request states its sender's version.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

from swarmbus.kit.model.specs import HttpConfig, ServiceSpec

PORT_POLICIES: Final = "port-policies"
_POLICY_FIELDS: Final = (
    "basic_auth_secret", "compress", "error_page_config", "forward_auth", "h2c", "http2", "maintenance",
    "redirect_from", "request_headers", "response_headers", "sticky_cookie", "strip_prefix", "trusted_proxies",
)  # fmt: skip
_NO_HTTP: Final = HttpConfig()


def _has_policy_fields(spec: ServiceSpec) -> bool:
    return any(
        port.ingress.allow
        or any(getattr(port.ingress.http or _NO_HTTP, field) != getattr(_NO_HTTP, field) for field in _POLICY_FIELDS)
        for port in spec.endpoint.ports
    )


def _has_scaling_port_options(spec: ServiceSpec) -> bool:
    configs = (port.ingress.http for port in spec.endpoint.ports)
    return any(http is not None and (http.no_wake or http.canary_header) for http in configs)


def _has_slot_ports(spec: ServiceSpec) -> bool:
    return any(port.ingress.slot for port in spec.endpoint.ports)


FEATURES: Final[Mapping[str, tuple[str, Callable[[ServiceSpec], object]]]] = {
    PORT_POLICIES: ("the options of its published ports", _has_policy_fields),
    "autoscale": ("its autoscaling settings", lambda spec: spec.autoscale),
    "metrics": ("its metrics", lambda spec: spec.metrics),
    "canary": ("its canary steps", lambda spec: spec.update.canary),
    "scaling-port-options": ("the options of its published ports", _has_scaling_port_options),
    "slot-ports": ("the slots of its published ports", _has_slot_ports),
    "public-ports": ("its public ports", lambda spec: any(port.ingress.public for port in spec.endpoint.ports)),
    "privileged": ("its privileged mode", lambda spec: spec.task.container.privileged),
}
"""Each feature's description, and the test for whether a spec uses it. The keys are sent to other releases."""


def list_removed_features(old: ServiceSpec, new: ServiceSpec) -> tuple[str, ...]:
    """Return the features that the old spec uses and the new one doesn't."""
    return tuple(name for name, (_, is_used) in FEATURES.items() if is_used(old) and not is_used(new))
