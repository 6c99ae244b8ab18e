"""Decides whether a build runs on this computer or on a node."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from swarmbus.features.applications.cluster_builds.session import NoBuildNode
from swarmbus.operations.packages.runtime_request import UnsuitableHost
from swarmbus.releases.workflows.stack.options import DeployOptions


async def run_where_possible[Result](
    options: DeployOptions,
    locally: Callable[[], Awaitable[Result]],
    on_cluster: Callable[[], Awaitable[Result]],
    report: Callable[[str], None],
    obstacle: str = "",
) -> Result:
    """Run one of two equivalent steps, and then the other if its host is unsuitable and the options allow that.

    ``obstacle`` is a reason to expect that ``locally`` raises UnsuitableHost.
    """
    if options.build == "cluster" or options.build_secrets:
        return await on_cluster()
    if options.build == "prefer-cluster" or (obstacle and options.build == "auto"):
        if options.build == "auto":
            report(f"building on the cluster: {obstacle}")
        try:
            return await on_cluster()
        except NoBuildNode as error:
            report(f"building on this computer: {error}")
        return await locally()
    try:
        return await locally()
    except UnsuitableHost as error:
        if options.build == "local":
            error.add_note("to build on a node, deploy with --build cluster")
            raise
        report(f"building on the cluster: {error.reason}")
        try:
            return await on_cluster()
        except NoBuildNode as missing:
            error.add_note(str(missing))
            raise error from None
