"""Recognizes the variables whose value is the address that the site has on another platform."""

from __future__ import annotations

import re

from swarmbus.features.applications.detection.needs.model import VariableNeed, VariableRole
from swarmbus.features.applications.detection.needs.variable_names import find_host_template, is_variable_name


def find_address_need(name: str, value: str, site: str, domain: str, source: str) -> VariableNeed | None:
    """Return the need for a variable that contains the address of ``site`` under a platform's domain, or None.

    Another name under that domain may be another service, unless the variable's name is for the site's own address.
    """
    if domain not in value or re.search(r"[{}]", value) or not is_variable_name(name):
        return None
    label = r"[\w*-]{0,63}" if find_host_template(name) else rf"(?:\*|{re.escape(site)})?"
    address = rf"(?<![\w.*-])(https?://)?{label}\.{re.escape(domain)}\b"
    template = re.sub(address, lambda found: "{url}" if found[1] else "{host}", value)
    return None if template == value else VariableNeed(name, VariableRole.HOST, source, template)
