"""Looks up an alert's destination address and mail password, the only secrets that the alerts process receives."""

from __future__ import annotations

from swarmbus.dispatcher.core.base.object_lookup import find_by_name, find_cluster
from swarmbus.features.alerts.messages import AlertDestination, AlertPause
from swarmbus.features.alerts.records import ADDRESS_OF, Alert, AlertFormat, address_secret_name, decode_alert
from swarmbus.kit.errors import NotFound
from swarmbus.kit.model.objects import Secret
from swarmbus.kit.model.paused_activities import Activity, is_paused
from swarmbus.kit.state.view import StoreView


def find_alert(view: StoreView, name: str) -> Alert:
    """Return the alert with this name; raises NotFound."""
    for resource in view.resources.values():
        if (alert := decode_alert(resource.spec)) is not None and alert.name == name:
            return alert
    raise NotFound(f"there is no alert {name!r}")


def find_destination(view: StoreView, name: str) -> AlertDestination:
    """Return an alert's address and, for an email alert, the mail server's password. Raises NotFound."""
    is_email, spec = find_alert(view, name).format is AlertFormat.MAIL, find_cluster(view, "").spec
    secrets = [secret for secret in view.secrets.values() if not secret.superseded_by]
    # Require the label, which only admins can set. Otherwise, any secret with the right name could redirect alerts.
    labeled = (secret for secret in secrets if secret.spec.annotations.labels.get(ADDRESS_OF) == name)
    return AlertDestination(
        address=_read_secret_text(find_by_name(labeled, address_secret_name(name))),
        cluster_name=spec.annotations.name,
        mail=spec.mail,
        password=_read_secret_text(find_by_name(secrets, spec.mail.password_secret)) if is_email else "",
    )


def _read_secret_text(secret: Secret | None) -> str:
    return "" if secret is None else secret.spec.data.decode(errors="replace").strip()


def get_pause(view: StoreView) -> AlertPause:
    return AlertPause(is_paused=is_paused(find_cluster(view, ""), Activity.ALERTS))
