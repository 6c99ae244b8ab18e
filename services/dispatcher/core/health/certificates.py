"""Explains pending TLS certificates of published ports, and detects those that fail to renew or expire soon."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from datetime import UTC, datetime

from msgspec.structs import replace

from swarmbus.dispatcher.core.control.certificate_orders import (
    SET_ACME_SERVER_COMMAND,
    SET_DNS_DRIVER_COMMAND,
    has_acme_challenge_for_hosts,
    has_acme_server,
)
from swarmbus.dispatcher.core.health.context import IssueContext, format_finding
from swarmbus.dispatcher.core.health.nodes import describe_expiry
from swarmbus.kit.messages.issues import Issue
from swarmbus.kit.model.networking.ingress import (
    WILDCARD,
    effective_port,
    get_acme_hosts_by_secret,
    get_certificate_hostnames,
)
from swarmbus.kit.model.objects import Secret, Service, get_stack_name
from swarmbus.kit.model.paused_activities import Activity, format_resume_command, is_paused
from swarmbus.kit.model.security.certificates import ORDERED_FROM, find_uncertified_hosts, parse_validity_period
from swarmbus.kit.model.status.health_summary import BAD, WARN
from swarmbus.kit.model.status.remedy import NO_REMEDY, Placeholder, Remedy, get_remedy, suggest, swarmctl
from swarmbus.kit.state.view import StoreView

EXPIRY_WARNING_S = 14 * 86400.0
EXPIRY_WARNING_FRACTION = 0.2
"""Warn when less than this fraction of a certificate's lifetime remains.

ACME certificates are renewed with a third of their lifetime left, so reaching this point means that renewal failed.
"""


def diagnose_certificates(view: StoreView, service: Service, now: float) -> Iterator[Issue]:
    """Yield findings for a service's certificates that are pending or cannot be renewed."""
    for secret, finding in find_pending_certificates(view, service, now):
        is_issued = any(each.name.lower() == secret for each in view.secrets.values())
        yield finding if is_issued else replace(finding, certificate=secret)


def find_pending_certificates(view: StoreView, service: Service, now: float) -> Iterator[tuple[str, Issue]]:
    """Yield the secret name and a finding for each certificate that a service is waiting for.

    If the ACME order is in progress and hasn't failed, the finding has no remedy.
    """
    orders = {} if view.cluster is None else {order.secret: order for order in view.cluster.certificate_orders}
    secrets = {each.name.lower(): each.spec for each in view.secrets.values() if not each.superseded_by}
    about = f"service {service.name}"
    for secret, hosts in sorted(get_acme_hosts_by_secret(service.spec).items()):
        order = orders.get(secret)
        state = "has an old certificate" if secret in secrets else "has no certificate"
        subject = f"the certificate for {', '.join(sorted(hosts))}"
        is_ordered = secret in secrets and ORDERED_FROM in secrets[secret].annotations.labels
        lacking = find_uncertified_hosts(secrets[secret].data, hosts, now) if is_ordered else ()
        if order is None and secret in secrets and not lacking:
            continue
        if is_paused(view.cluster, Activity.CERTIFICATES):
            why = ": certificate orders are paused in this rehearsal"
            remedy = suggest("run ", format_resume_command(Activity.CERTIFICATES))
        elif not has_acme_server(view):
            why, remedy = ": no ACME server is configured", suggest("configure one: ", SET_ACME_SERVER_COMMAND)
        elif not has_acme_challenge_for_hosts(view, hosts):
            why, remedy = ": no DNS driver is configured", suggest("configure one: ", SET_DNS_DRIVER_COMMAND)
        elif order is None or not order.problem:
            why, remedy = ", which is being ordered", NO_REMEDY
        else:
            at = datetime.fromtimestamp(order.not_before, UTC).strftime("%H:%M:%S UTC")
            again = f"the next attempt is at {at}" if order.not_before > now else "a retry is in progress"
            why = f"; the last attempt failed: {order.problem}"
            remedy = suggest(f"{_suggest_acme_challenge_fix(hosts)}; {again}")
        yield (
            secret,
            Issue(about=about, state=state, waits_for=subject + why, uncertified_hosts=lacking, **remedy.fields),
        )


def _suggest_acme_challenge_fix(hosts: Iterable[str]) -> str:
    if any(host.startswith(WILDCARD) for host in hosts):
        return "check the DNS driver"
    return "make sure that port 80 or 443 of these hostnames routes to the cluster"


def find_certificate_issues(context: IssueContext, service: Service) -> Iterator[Issue]:
    """Yield a service's certificate issues. The same expiry thresholds apply to ACME and user-provided certificates."""
    secrets = context.secrets
    names: dict[str, tuple[str, ...]] = {}
    for port in service.spec.endpoint.ports:
        ingress = effective_port(port, service.spec.annotations.labels).ingress
        if ingress.tls_secret:
            names.setdefault(ingress.tls_secret.lower(), get_certificate_hostnames(ingress))
    wrong = {name for name in names if name not in secrets or _expiry_time_if_imminent(secrets[name], context.now)}
    orders = context.view.cluster.certificate_orders if names and context.view.cluster else ()
    wrong |= names.keys() & {order.secret for order in orders if order.problem}
    findings = dict(find_pending_certificates(context.view, service, context.now)) if wrong else {}
    for secret in sorted(wrong):
        hosts, finding, existing = names[secret], findings.get(secret), secrets.get(secret)
        subject = f"the certificate for {', '.join(hosts) or 'its port'} (service {service.name})"
        if existing is None or not (expires_at := _expiry_time_if_imminent(existing, context.now)):
            if finding is not None and finding.remedy:
                severity = BAD if existing is None else WARN
                yield _build_certificate_issue(service, secret, severity, format_finding(finding), get_remedy(finding))
        else:
            finding = finding if any(order.secret == secret for order in orders) else None
            remedy = suggest(
                "run ", swarmctl("secret rotate", existing.name, Placeholder("FILE")), " with a new certificate"
            )
            if is_paused(context.view.cluster, Activity.CERTIFICATES) and secret in get_acme_hosts_by_secret(
                service.spec
            ):
                remedy = suggest("to renew it in this rehearsal, run ", format_resume_command(Activity.CERTIFICATES))
            why = "" if finding is None else f", and waits for {finding.waits_for}"
            text = f"{subject} {describe_expiry(expires_at, context.now)}{why}"
            severity = WARN if expires_at > context.now else BAD
            yield _build_certificate_issue(
                service, secret, severity, text, remedy if finding is None else get_remedy(finding)
            )


def _expiry_time_if_imminent(secret: Secret, now: float) -> float:
    """Return a certificate's expiry time if it expires soon, otherwise 0."""
    not_before, at = parse_validity_period(secret.spec.data)
    return at if at and is_expiry_imminent(not_before, at, now) else 0.0


def is_expiry_imminent(issued_at: float, expires_at: float, now: float) -> bool:
    return expires_at - now < min(EXPIRY_WARNING_S, EXPIRY_WARNING_FRACTION * (expires_at - issued_at))


def _build_certificate_issue(service: Service, secret: str, severity: str, text: str, remedy: Remedy) -> Issue:
    return Issue(
        kind="certificate",
        id=secret,
        name=secret,
        stack=get_stack_name(service),
        severity=severity,
        text=text,
        **remedy.fields,
        service_id=service.id,
    )
