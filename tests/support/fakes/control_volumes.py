"""The volume methods of the scripted control server, which use the dispatcher's rules. No driver is ever called.

Nodes remove local volumes immediately.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from swarmbus.dispatcher.core.control.filters import list_volumes
from swarmbus.dispatcher.core.control.volumes import create_volume, find_volume, remove_volume, update_volume
from swarmbus.dispatcher.core.local_volumes.problems import find_volume_problems
from swarmbus.dispatcher.core.local_volumes.requests import list_with_backups, pin_volume, volume_to_remove
from swarmbus.dispatcher.core.local_volumes.warnings import collect_volume_warnings
from swarmbus.dispatcher.core.planning.changed_view import ViewWithPendingChanges
from swarmbus.features.volume_backups.core.status import find_backup_problems
from swarmbus.features.volume_backups.core.stored_policies import list_policies, update_policy
from swarmbus.features.volume_backups.policies import LIST_POLICIES, UPDATE_POLICY, PolicyList, UpdatePolicyRequest
from swarmbus.features.volume_moves.core.plans import plan_volume_move
from swarmbus.kit.bus.api import Context
from swarmbus.kit.bus.rpc import Table as Methods
from swarmbus.kit.messages import control, volumes
from swarmbus.kit.messages.method import Empty
from swarmbus.kit.state.transaction import build_remove_op

if TYPE_CHECKING:
    from tests.support.fakes.control_server import ControlServer


class Volumes:
    """Serves the volume methods from the server's state."""

    def __init__(self, server: ControlServer) -> None:
        self._server = server

    def register(self, table: Methods) -> None:
        """Register the handlers in a table."""
        server = self._server
        server.register(table, volumes.LIST_VOLUMES, self._list)
        server.register(table, volumes.GET_VOLUME, self._get)
        server.register(table, volumes.CREATE_VOLUME, self._create)
        server.register(table, volumes.UPDATE_VOLUME, self._update)
        server.register(table, volumes.REMOVE_VOLUME, self._remove)
        server.register(table, volumes.LIST_LOCAL_VOLUMES, self._list_local)
        server.register(table, volumes.VOLUME_NOTICES, self._notices)
        server.register(table, volumes.VOLUME_PROBLEMS, self._problems)
        server.register(table, volumes.PLAN_VOLUME_MOVE, self._plan_move)
        server.register(table, volumes.KEEP_VOLUME, self._pin)
        server.register(table, volumes.REMOVE_LOCAL_VOLUME, self._remove_local)
        server.register(table, LIST_POLICIES, lambda *_: PolicyList(policies=list_policies(server.state)))
        server.register(table, UPDATE_POLICY, self._update_policy)

    def _update_policy(self, context: Context, request: UpdatePolicyRequest) -> control.ServiceReply:
        server = self._server
        result = update_policy(server.state, request, server.ids.new("service"), 0.0)
        server.commit(*result.ops)
        if server.runs_tasks:
            server.run(result.obj.id)
        return control.ServiceReply(service=server.state.services[result.obj.id])

    def _list(self, context: Context, request: control.ListRequest) -> volumes.VolumeList:
        return volumes.VolumeList(volumes=list_volumes(self._server.state, request.filters))

    def _get(self, context: Context, request: control.GetRequest) -> volumes.VolumeReply:
        return volumes.VolumeReply(volume=find_volume(self._server.state, request.ref))

    def _create(self, context: Context, request: volumes.CreateVolumeRequest) -> volumes.VolumeReply:
        name = request.spec.annotations.name
        self._server.commit(*create_volume(self._server.state, request.spec, "", f"volume-{name}").ops)
        return volumes.VolumeReply(volume=find_volume(self._server.state, name))

    def _update(self, context: Context, request: volumes.UpdateVolumeRequest) -> volumes.VolumeReply:
        self._server.commit(*update_volume(self._server.state, request.volume_id, request.version, request.spec).ops)
        return volumes.VolumeReply(volume=find_volume(self._server.state, request.volume_id))

    def _remove(self, context: Context, request: volumes.RemoveVolumeRequest) -> Empty:
        self._server.commit(*remove_volume(self._server.state, request.volume_id, force=request.force).ops)
        return Empty()

    def _list_local(self, context: Context, request: control.ListRequest) -> volumes.LocalVolumeList:
        return volumes.LocalVolumeList(volumes=list_with_backups(self._server.state, request.filters))

    def _notices(self, context: Context, request: volumes.VolumeNoticesRequest) -> volumes.VolumeNotices:
        return volumes.VolumeNotices(notices=collect_volume_warnings(self._server.state, request.specs, removed=()))

    def _problems(self, context: Context, request: volumes.VolumeProblemsRequest) -> volumes.VolumeProblems:
        state = self._server.state
        return volumes.VolumeProblems(problems=(*find_volume_problems(state), *find_backup_problems(state)))

    def _plan_move(self, context: Context, request: volumes.VolumeMoveRequest) -> volumes.VolumeMovePlan:
        return plan_volume_move(ViewWithPendingChanges(self._server.state), request)

    def _pin(self, context: Context, request: volumes.KeepVolumeRequest) -> volumes.KeepVolumeReply:
        result, reply = pin_volume(self._server.state, request)
        self._server.commit(*result.ops)
        return reply

    def _remove_local(self, context: Context, request: volumes.RemoveLocalVolumeRequest) -> Empty:
        self._server.commit(build_remove_op(volume_to_remove(self._server.state, request)))
        return Empty()
