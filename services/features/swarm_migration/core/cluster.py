"""The state of this cluster that the plans are based on."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from swarmbus.features.swarm_migration.core.docker_specs import Ids
from swarmbus.kit.model.objects import Service, SpecVersion, Task
from swarmbus.kit.model.value import FrozenStruct
from swarmbus.kit.state.view import StoreView


class Cluster(FrozenStruct):
    """This cluster's objects. ``view`` has its settings, nodes, and local volumes."""

    view: StoreView
    ids: Ids
    services: Mapping[str, Service]
    tasks: Collection[Task]
    specs: Collection[SpecVersion]
    """The templates of ``tasks``."""
    volume_options: Mapping[str, Mapping[str, str]]
    """The driver options of the volumes on the Docker Swarm manager's host. A mount of an external volume has none."""

    @property
    def live_tasks(self) -> list[Task]:
        """The tasks that are on a node and haven't exited."""
        return [each for each in self.tasks if not each.status.state.terminal and each.node_id]
