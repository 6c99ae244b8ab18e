"""The flags that select where and how a deployment builds its images."""

from __future__ import annotations

import argparse

from swarmbus.cli.framework.parser import CommandParser, add_boolean_flag, add_repeatable_flag
from swarmbus.kit.model.parsing import parse_optional
from swarmbus.kit.model.syntax.value_parsing import parse_size_bytes
from swarmbus.releases.workflows.stack.options import DeployOptions


def add_build_flags(parser: CommandParser) -> None:
    parser.add_argument(
        "--build",
        metavar="WHERE",
        choices=("auto", "cluster", "local"),
        help="'local', 'cluster', or 'auto', which uses the cluster if this computer can't build (default auto)",
    )
    parser.add_argument(
        "--build-memory", metavar="BYTES", help="memory limit of a build on the cluster (default: the available memory)"
    )
    add_repeatable_flag(parser, "--build-secret", metavar="NAME", help="build on the cluster, with this secret")
    add_boolean_flag(parser, "--no-cache", help="build without the results of earlier builds")


def with_build_flags(options: DeployOptions, flags: argparse.Namespace) -> DeployOptions:
    memory = parse_optional(parse_size_bytes, flags.build_memory, "--build-memory")
    return options.with_build(flags.build or "auto", memory, flags.build_secret, no_cache=flags.no_cache)
