"""Handlers for ``/_ping``, ``/version``, ``/info``, and ``/metrics``."""

from __future__ import annotations

import asyncio
import os
import platform
from contextlib import suppress
from pathlib import Path

from aiohttp import web

from swarmbus import VERSION
from swarmbus.client.credential import managers_among
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.messages.task_reports import TaskReport
from swarmbus.kit.model.networking.engine_names import to_engine_architecture
from swarmbus.kit.model.objects import Node
from swarmbus.kit.model.states import Role
from swarmbus.kit.model.workloads.task_reports import get_status_command
from swarmbus.kit.runtime.telemetry.prometheus_format import CONTENT_TYPE, format_prometheus_metrics
from swarmbus.web.core import to_docker, versions
from swarmbus.web.core.metrics import ClusterMetricsInput, build_metric_families
from swarmbus.web.core.times import format_rfc3339
from swarmbus.web.shell.context import HandlerContext, json_response

SERVER = "swarmbus"
API_VERSION = "Api-Version"
_ENGINE_HEADERS = ("Builder-Version",)
"""Additional engine headers that clients read from a ping response."""
_UNIFIED = Path("/sys/fs/cgroup/cgroup.controllers")
"""This file exists only on hosts that use cgroup v2 exclusively."""
_REPORTS_TIMEOUT_S = 2.0
_NO_COMMIT = {"ID": "", "Expected": ""}


class SystemHandlers:
    def __init__(self, context: HandlerContext) -> None:
        self._context = context
        self._cgroup_version = "2" if _UNIFIED.exists() else "1"

    async def ping(self, request: web.Request) -> web.StreamResponse:
        """Respond to a ping without querying the cluster."""
        engine = self._context.get_engine_if_permitted(request)
        engine_reply = {} if engine is None else await engine.headers()
        headers = {
            API_VERSION: versions.negotiate_api_version(engine_reply.get(API_VERSION, "")),
            **{name: engine_reply[name] for name in _ENGINE_HEADERS if name in engine_reply},
            "Cache-Control": "no-cache, no-store, must-revalidate",
            "Pragma": "no-cache",
            "Swarm": f"active/{self._context.node_facts.role.value}",
        }
        return web.Response(text="" if request.method == "HEAD" else "OK", headers=headers)

    async def version(self, request: web.Request) -> web.StreamResponse:
        engine = {
            "ApiVersion": versions.format_version(versions.MAX_VERSION),
            "MinAPIVersion": versions.format_version(versions.MIN_VERSION),
            "Os": "linux",
            "Arch": to_engine_architecture(platform.machine()),
            "KernelVersion": platform.release(),
            "GitCommit": "",
            "GoVersion": "",
            "BuildTime": "",
        }
        details = {**engine, "Experimental": "false"}
        component = {"Name": "Engine", "Version": VERSION, "Details": details}
        own = {"Platform": {"Name": SERVER}, "Components": [component], "Version": VERSION, **engine}
        local_engine = self._context.get_engine_if_permitted(request)
        engine_reply = None if local_engine is None else await local_engine.request_json("/version")
        if not engine_reply:
            return json_response(own)
        merged = {
            "Platform": own["Platform"],
            "Components": [*engine_reply.get("Components", ()), {**component, "Name": SERVER}],
            "ApiVersion": versions.negotiate_api_version(engine_reply.get("ApiVersion", "")),
        }
        return json_response({**own, **engine_reply, **merged})

    async def info(self, request: web.Request) -> web.StreamResponse:
        client, facts = self._context.client, self._context.node_facts
        nodes: tuple[Node, ...] = ()
        swarm = to_docker.build_swarm_info(facts, None, ())
        if self._context.is_manager:
            try:
                cluster, nodes = await client.clusters.get(stale=True), await client.nodes.list(stale=True)
                swarm = to_docker.build_swarm_info(facts, cluster, nodes, overlay_port=self._context.overlay_port)
            except SwarmError as error:
                swarm = to_docker.build_swarm_info(facts, None, (), str(error))
        local_node = next((node for node in nodes if node.id == facts.node_id), None)
        resources = local_node.description.resources if local_node is not None else None
        engine = self._context.get_engine_if_permitted(request)
        engine_reply = None if engine is None else await engine.request_json("/info")
        return json_response(
            {
                "ID": facts.node_id,
                "Name": local_node.description.hostname if local_node is not None else platform.node(),
                "ServerVersion": VERSION,
                "OperatingSystem": SERVER,
                "OSType": "linux",
                "OSVersion": "",
                "Architecture": platform.machine(),
                "KernelVersion": platform.release(),
                "NCPU": resources.nano_cpus // 1_000_000_000 if resources is not None else os.cpu_count() or 0,
                "MemTotal": resources.memory_bytes if resources is not None else 0,
                "Driver": "",
                "DriverStatus": [],
                "LoggingDriver": "",
                "CgroupDriver": "",
                "CgroupVersion": self._cgroup_version,
                "DockerRootDir": str(self._context.state_dir),
                "MemoryLimit": True,
                "SwapLimit": True,
                "CpuCfsPeriod": True,
                "CpuCfsQuota": True,
                "CPUShares": True,
                "CPUSet": True,
                "PidsLimit": True,
                "KernelMemory": False,
                "KernelMemoryTCP": False,
                "OomKillDisable": False,
                "IPv4Forwarding": True,
                "BridgeNfIptables": True,
                "BridgeNfIp6tables": True,
                "GenericResources": None,
                "NFd": 0,
                "NGoroutines": 0,
                "NEventsListener": 0,
                "Isolation": "",
                "InitBinary": "",
                "ContainerdCommit": _NO_COMMIT,
                "RuncCommit": _NO_COMMIT,
                "InitCommit": _NO_COMMIT,
                "Plugins": {"Volume": [], "Network": [], "Authorization": None, "Log": []},
                "Containers": 0,
                "ContainersRunning": 0,
                "ContainersPaused": 0,
                "ContainersStopped": 0,
                "Images": 0,
                "Labels": [],
                "SystemTime": format_rfc3339(self._context.clock.wall()),
                "Debug": False,
                "ExperimentalBuild": False,
                "LiveRestoreEnabled": False,
                "Runtimes": {},
                "DefaultRuntime": "",
                "SecurityOptions": [],
                "RegistryConfig": {"IndexConfigs": {}, "InsecureRegistryCIDRs": [], "Mirrors": []},
                "IndexServerAddress": "",
                "HttpProxy": "",
                "HttpsProxy": "",
                "NoProxy": "",
                "Warnings": None,
                **(engine_reply or {}),
                "Swarm": swarm,
            }
        )

    async def list_managers(self, request: web.Request) -> web.StreamResponse:
        """Return the part of ``/info`` that describes no node. The dashboard shows it in the command to join."""
        managers = managers_among(await self._context.client.nodes.list(Filters(roles=(Role.MANAGER,)), stale=True))
        return json_response(
            {"Swarm": {"RemoteManagers": [{"NodeID": it.node_id, "Addr": it.addr} for it in managers]}}
        )

    async def metrics(self, request: web.Request) -> web.StreamResponse:
        """Return metrics from this manager's view of the cluster. Works without a leader."""
        client = self._context.client
        secrets = [each for each in await client.secrets.list(stale=True) if each.superseded_by is None]
        configs = [each for each in await client.configs.list(stale=True, bare=True) if each.superseded_by is None]
        services, reports = await client.services.list(stale=True), tuple[TaskReport, ...]()
        if any(get_status_command(each.spec.task) for each in services):
            with suppress(SwarmError, TimeoutError):  # Only the leader has the reports.
                reports = await asyncio.wait_for(client.services.status_reports(), _REPORTS_TIMEOUT_S)
        inventory = ClusterMetricsInput(
            node_id=self._context.node_facts.node_id,
            cluster_id=(await client.clusters.get(stale=True)).id,
            nodes=await client.nodes.list(Filters(archived=True), stale=True),
            services=services,
            reports=reports,
            tasks=await client.tasks.counts(stale=True),
            secrets=len(secrets),
            configs=len(configs),
        )
        return web.Response(
            body=format_prometheus_metrics(build_metric_families(inventory)).encode(),
            headers={"Content-Type": CONTENT_TYPE},
        )
