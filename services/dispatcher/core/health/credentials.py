"""Reports the users' credentials and the cluster's CA certificates that are about to expire.

Join tokens, sign-in links, and sessions are meant to expire. The issues have no stack, so only those who can list users
see them.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from swarmbus.dispatcher.core.health.certificates import is_expiry_imminent
from swarmbus.dispatcher.core.health.context import IssueContext
from swarmbus.dispatcher.core.health.nodes import describe_expiry
from swarmbus.kit.model.security.certificates import parse_validity_period
from swarmbus.kit.model.security.users import TEMPORARY_S, decode_user, estimate_issue_time
from swarmbus.kit.model.status.health_summary import BAD, WARN
from swarmbus.kit.model.status.issues import Issue
from swarmbus.kit.model.status.remedy import Placeholder, suggest, swarmctl

ABANDONED_S: Final = 30 * 86400.0
"""How long an expired credential remains an issue, so that its expiry doesn't look like a resolution."""


def find_user_issues(context: IssueContext) -> Iterator[Issue]:
    """Any past use counts, because a pipeline may run only once in months."""
    now = context.now
    for resource in context.state.resources.values():
        if (user := decode_user(resource)) is None or not user.used_at or now - user.ends_at > ABANDONED_S:
            continue
        issued_at = estimate_issue_time(user, resource.meta)
        if user.ends_at - issued_at >= TEMPORARY_S + 1 and is_expiry_imminent(issued_at, user.ends_at, now):
            remedy = suggest(
                "as an admin, run ",
                swarmctl("user renew", user.name, "--output", Placeholder("FILE")),
                ", which revokes the old credential, and install the new one wherever it is used; "
                "if the user is no longer needed, run ",
                swarmctl("user rm", user.name),
            )
            text = f"the credential of user {user.name} {describe_expiry(user.ends_at, now)}"
            yield Issue(kind="credential", id=resource.id, name=user.name, severity=WARN, text=text, **remedy.fields)


def find_ca_issues(context: IssueContext) -> Iterator[Issue]:
    if context.state.cluster is None:
        return
    root, now = context.state.cluster.root_ca, context.now
    if root.problem:
        remedy = suggest("repair the external CA, or cancel a rotation with ", swarmctl("cluster rotate-ca --abort"))
        text = f"the cluster's CA cannot get a new signing certificate: {root.problem}"
        yield Issue(kind="certificate", id="ca:blocked", name="root-ca", severity=WARN, text=text, **remedy.fields)
    for name, pem in (("root", root.ca_cert), ("intermediate", root.intermediates)):
        issued_at, expires_at = parse_validity_period(pem)
        if not expires_at or not is_expiry_imminent(issued_at, expires_at, now):
            continue
        if root.rotation is not None:
            remedy = suggest(
                "to complete the CA rotation, start or remove the nodes that are down in ", swarmctl("node ls")
            )
        elif name == "intermediate":
            remedy = suggest("repair the external CA, which renews it; ", swarmctl("cluster inspect"), " shows its URL")
        elif root.intermediates:
            rotate = swarmctl("cluster rotate-ca --ca-cert", Placeholder("FILE"), "--external-ca", Placeholder("SPEC"))
            remedy = suggest("give the external CA a new root certificate, and run ", rotate)
        else:
            remedy = suggest("run ", swarmctl("cluster rotate-ca"))
        text = f"the cluster's {name} CA certificate {describe_expiry(expires_at, now)}"
        severity = WARN if expires_at > now else BAD
        yield Issue(
            kind="certificate", id=f"ca:{name}", name=f"{name}-ca", severity=severity, text=text, **remedy.fields
        )
        return
