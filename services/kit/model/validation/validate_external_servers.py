"""Validates the settings of the external servers that the cluster connects to: the ACME server and the SMTP server."""

from __future__ import annotations

import re

from swarmbus.kit.model.cluster_specs import NO_TLS, UNVERIFIED_TLS, AcmeConfig, ClusterSpec, MailConfig
from swarmbus.kit.model.networking.ip_addresses import is_loopback_host
from swarmbus.kit.model.problems import Problems
from swarmbus.kit.model.validation.validate_tls import HTTPS

_MAIL = re.compile(r"[^\s@,?:]+@[^\s@,?:]+")
_PROGRAM = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,63}")
_MAIL_SERVER = re.compile(
    r"(?P<scheme>smtps?)://(?P<user>[^\s:/@]+(@[^\s:/@]+)?@)?(?P<host>[^\s:/@?\[\]]+|\[[0-9a-fA-F:.]+\])"
    r"(:[0-9]{1,5})?/?(\?(?P<option>\S*))?"
)


def check_external_servers(problems: Problems, spec: ClusterSpec) -> None:
    _check_acme_config(problems, "acme", spec.acme)
    _check_smtp_config(problems, "mail", spec.mail)


def _check_acme_config(problems: Problems, path: str, acme: AcmeConfig) -> None:
    if acme.directory and not HTTPS.fullmatch(acme.directory):
        problems.add(f"{path}.directory", "must be an https URL", acme.directory)
    if acme.contact and not _MAIL.fullmatch(acme.contact):
        problems.add(
            f"{path}.contact", "is not an email address", acme.contact, "use an address such as ops@example.org"
        )
    if acme.dns_driver and not _PROGRAM.fullmatch(acme.dns_driver):
        hint = "specify the name of a file in dns-drivers, without a path"
        problems.add(f"{path}.dns_driver", "is not a valid driver name", acme.dns_driver, hint)
    if acme.contact and not acme.directory:
        hint = "set --acme-directory and --acme-contact together; if both are empty, no certificates are ordered"
        problems.add(f"{path}.directory", "must also be set", hint=hint)


def _check_smtp_config(problems: Problems, path: str, mail: MailConfig) -> None:
    if server := _MAIL_SERVER.fullmatch(mail.server):
        _check_smtp_option(problems, f"{path}.server", server)
    elif mail.server:
        hint = (
            "use a URL such as smtps://USER@smtp.example.org, and pass the password as a secret with "
            "--mail-password-secret"
        )
        problems.add(f"{path}.server", "is not an SMTP server URL", mail.server.rpartition("@")[2], hint)
    if mail.sender and not _MAIL.fullmatch(mail.sender):
        problems.add(
            f"{path}.sender", "is not an email address", mail.sender, "use an address such as swarm@example.org"
        )
    if bool(mail.server) != bool(mail.sender):
        missing = "sender" if mail.server else "server"
        hint = "set --mail-server and --mail-from together; if both are empty, no email is sent"
        problems.add(f"{path}.{missing}", "must also be set", hint=hint)


def _check_smtp_option(problems: Problems, path: str, server: re.Match[str]) -> None:
    option = server["option"]
    if option not in {None, UNVERIFIED_TLS, NO_TLS}:
        # The value isn't quoted, because it may contain a password.
        problems.add(path, "has an unknown option", hint=f"the options are ?{UNVERIFIED_TLS} and ?{NO_TLS}")
    elif option == NO_TLS and server["scheme"] == "smtps":
        problems.add(path, "cannot turn off TLS for smtps://", option, "use smtp://")
    elif option and server["user"] and (option == NO_TLS or not is_loopback_host(server["host"].strip("[]"))):
        hint = "remove the user name or the option; to trust a private CA, add it to the managers' trust store"
        problems.add(path, "would send the password to a server that is not verified", option, hint)
