"""Finds what an application would lose if a commit replaced its deployed definition. Does no I/O.

A directory can have inputs that no commit has: an uncommitted stack file, an env file, or the shell's variables. So the
first commit after a deployment from a directory must repeat its settings. Every commit must keep the data.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping

from swarmbus.kit.model.apps.app import App
from swarmbus.kit.model.attachments import list_attachments, without_attachments
from swarmbus.kit.model.networking.ingress import list_hostnames
from swarmbus.kit.model.networking.port_coverage import list_written_ports
from swarmbus.kit.model.security.generated_secrets import retain_generated_secrets
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.syntax.image_names import split_image
from swarmbus.kit.model.workloads.app_domains import without_domains
from swarmbus.kit.model.workloads.app_variables import is_app_process, without_app_variables
from swarmbus.kit.model.workloads.chosen_port import with_chosen_port
from swarmbus.spec.stack.file import StackFile


def list_lost_data(file: StackFile, current: Mapping[str, ServiceSpec], stored: App) -> Iterator[str]:
    """Yield the volumes and databases that services would no longer have. A removed service's can move to another."""
    wanted = {each.annotations.name: each for each in file.services}
    requested = {each.name for each in stored.attachments}
    for name, old in current.items():
        if name not in wanted and name not in file.retired:
            continue
        heirs = [name] if name in wanted else list(wanted)
        retained = {"", *(mount.source for each in heirs for mount in wanted[each].task.container.mounts)}
        yield from (f"volume {x.source} of {name}" for x in old.task.container.mounts if x.source not in retained)
        # The provider itself rejects a declaration that would replace a database with an empty one.
        declared = [f"{x.noun} {x.name}" for x in list_attachments(old) if x.is_declared and x.name not in requested]
        if len(declared) > len({*file.provided_needs.get(each, ()) for each in heirs}):
            yield f"{' or '.join(declared)} of {name}"


def list_lost_settings(
    file: StackFile, current: Mapping[str, ServiceSpec], stored: App, committed: str
) -> Iterator[str]:
    """Yield the settings that would be removed or changed, without the values of variables.

    ``committed`` is the deployed stack file, if it was committed. A change to a value in it is intended.
    """
    if not committed:
        yield from (f"process {x}" for x in sorted(file.retired - {each.annotations.name for each in file.services}))
    processes = list(filter(is_app_process, current.values()))
    for new in with_chosen_port(file.services, stored.environment):
        if (old := current.get(name := new.annotations.name)) is not None:
            own = without_attachments(without_app_variables(without_domains(old)))
            retained = dict(_list_settings(retain_generated_secrets(new, processes), stored))
            for setting, pattern in dict(_list_settings(own, stored)).items():
                if retained.get(setting) != pattern and not re.search(
                    rf"(?m)^[^#\n]*(?<!\w){pattern}(?!\w)", committed
                ):
                    yield f"{setting} of {name}"


def _list_settings(spec: ServiceSpec, stored: App) -> Iterator[tuple[str, str]]:
    """Yield the name of each setting, and a pattern for its value in a stack file."""
    container, provided = spec.task.container, stored.environment if is_app_process(spec) else {}
    for name, _, value in (each.partition("=") for each in container.env):
        if name not in provided and not name.startswith("SWARMBUS_"):
            yield f"variable {name}", rf"{re.escape(name)}[\"':= ]+{re.escape(value)}"
    values = [("secret", x.target.name) for x in container.secrets]
    values += [("config", x.target.name.lstrip("/")) for x in container.configs if x.target]
    if not is_app_process(spec) and (tag := split_image(container.image)[1]) != "latest":
        values.append(("image tag", tag))
    for port in list_written_ports(spec):
        values += [("port", str(port.published_port or "")), *(("domain", x) for x in list_hostnames(port.ingress))]
    yield from ((f"{kind} {value}", re.escape(value)) for kind, value in values if value)
