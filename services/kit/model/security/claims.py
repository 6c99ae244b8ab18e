"""Derives a service's claims: everything outside its own tasks that its spec uses or affects.

Permission checks judge claims instead of fields, so a setting has the same rules as a field and as a label.
``host_access.py`` declares which fields have claims.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from functools import cached_property
from typing import Literal, NamedTuple

from msgspec.structs import replace

from swarmbus.kit.model.networking.ingress import get_acme_hosts_by_secret
from swarmbus.kit.model.networking.route_costs import RouteCost, compute_route_cost
from swarmbus.kit.model.networking.served_ports import list_served_ports
from swarmbus.kit.model.objects_part import get_data_store_name, get_volume_series
from swarmbus.kit.model.security.host_access import (
    UNDECLARED_FIELDS,
    find_host_access_settings,
    find_undeclared_settings,
)
from swarmbus.kit.model.specs import Mount, PortConfig, ServiceSpec
from swarmbus.kit.model.states import MountType
from swarmbus.kit.model.storage.local_volumes import find_local_volume_mounts, list_source_names
from swarmbus.kit.model.storage.volumes import GROUP
from swarmbus.kit.model.workloads.scaling import list_target_services

_SERVICE_NAME = re.compile(r"\{\{ *\.Service\.Name *\}\}")


class Reference(NamedTuple):
    """A spec's use of another object."""

    kind: Literal["secret", "config", "network", "service"]
    name: str
    """The object's name, which covers all versions of a secret or config. A stored spec has a network's ID."""
    path: str
    option: str = ""
    """The port option that has the reference. A permission for one use of an object doesn't extend to other uses."""

    @property
    def is_trusted(self) -> bool:
        """Whether a user who controls the object can control the service or its access controls."""
        return self.kind in {"secret", "config"} or self.option == "forward-auth"


class Claims:
    """The claims of one spec. Each kind is computed on first use, because most checks need only a few."""

    def __init__(self, spec: ServiceSpec) -> None:
        self.spec = spec

    @cached_property
    def host_access(self) -> tuple[str, ...]:
        """The settings that only admins may use."""
        undeclared = find_undeclared_settings((self.spec, self.ports), UNDECLARED_FIELDS) if UNDECLARED_FIELDS else ()
        return (*find_host_access_settings(self.spec.task), *undeclared)

    @cached_property
    def ports(self) -> tuple[PortConfig, ...]:
        """The ports and hostnames that the service serves, including derived ones."""
        return list_served_ports(self.spec)

    @cached_property
    def costs(self) -> RouteCost:
        """The ports' usage of the pools that all stacks share."""
        return compute_route_cost(self.spec)

    @cached_property
    def certificate_orders(self) -> Mapping[str, frozenset[str]]:
        """The secrets that the cluster writes for the service, by lowercase name, with their certificates' hosts."""
        return get_acme_hosts_by_secret(self.spec)

    @cached_property
    def volumes(self) -> tuple[Mount, ...]:
        """The mounts of named volumes. A source with ``SLOT_SUFFIX`` counts as one mount for each of its volumes."""
        kinds = (MountType.VOLUME, MountType.CLUSTER)
        task = self.spec.task
        directory = (x for x in find_local_volume_mounts(task) if x not in task.container.mounts)
        mounts = (each for each in (*task.container.mounts, *directory) if each.type in kinds and each.source)
        return tuple(replace(each, source=name) for each in mounts for name in list_source_names(each.source))

    @cached_property
    def references(self) -> frozenset[Reference]:
        """The objects that the service reads, trusts, or depends on."""
        return frozenset(each for each in self._iter_references() if each.name)

    def _iter_references(self) -> Iterator[Reference]:
        spec, task = self.spec, self.spec.task
        # Names are enough, because validation rejects a reference whose name doesn't match its ID.
        yield from (Reference("secret", each.secret_name, "task.container.secrets") for each in task.container.secrets)
        yield from (Reference("config", each.config_name, "task.container.configs") for each in task.container.configs)
        yield from (Reference("network", each.target, "task.networks") for each in task.networks)
        yield from (Reference("service", name, "task.placement.affinity") for name in task.placement.affinity)
        yield from (Reference("service", name, "task.placement.anti_affinity") for name in task.placement.anti_affinity)
        yield from (Reference("service", each.service, "depends_on") for each in spec.depends_on)
        yield from (Reference("service", name, "autoscale.targets") for name in list_target_services(spec))
        for port in self.ports:
            yield Reference("secret", port.ingress.tls_secret, "endpoint.ports", "tls")
            if (http := port.ingress.http) is not None:
                yield Reference("secret", http.basic_auth_secret, "endpoint.ports", "basic-auth")
                yield Reference("config", http.error_page_config, "endpoint.ports", "error-page")
                yield Reference("service", http.forward_auth.partition(":")[0], "endpoint.ports", "forward-auth")


class MountedVolumes:
    """The volumes that some services could mount. A template or a group stands for many volumes."""

    def __init__(self, claims: Iterable[Claims]) -> None:
        self._names: set[str] = set()
        self._series: set[str] = set()
        self._templates: set[tuple[str, str]] = set()
        """The literal start and end of each templated name."""
        self._cluster_names: set[str] = set()
        for each in claims:
            for mount in each.volumes:
                source = each.spec.annotations.name.join(_SERVICE_NAME.split(mount.source))
                prefix, template, _ = source.partition("{{")
                if mount.type is MountType.CLUSTER:
                    self._cluster_names.add(GROUP if source.startswith(GROUP) else source.lower())
                elif template:
                    self._templates.add((prefix.strip(), source.rpartition("}}")[2].strip()))
                else:
                    self._names.add(source)
                    if get_data_store_name(each.spec.annotations) and (series := get_volume_series(source)):
                        self._series.add(series)

    def may_include(self, name: str, kind: MountType = MountType.VOLUME) -> bool:
        if kind is MountType.CLUSTER:
            return bool(self._cluster_names if name.startswith(GROUP) else self._cluster_names & {GROUP, name.lower()})
        if name in self._names or (self._series and get_volume_series(name) in self._series):
            return True
        return any(name.startswith(start) and name.endswith(end) for start, end in self._templates)
