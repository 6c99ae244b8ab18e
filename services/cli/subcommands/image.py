"""``swarmctl image``: distributes local images to all nodes without a registry."""

from __future__ import annotations

import argparse
import os
import sys
from pathlib import Path
from random import Random
from typing import TYPE_CHECKING, NoReturn

from swarmbus.addons.images.store import store_for_task
from swarmbus.cli.framework.command_registry import Command, declare_command
from swarmbus.cli.framework.parser import CommandParser, argument
from swarmbus.kit.model.syntax.image_names import with_digest
from swarmbus.kit.model.workloads.stack_image_store import StoreOperation

if TYPE_CHECKING:
    from swarmbus.cli.framework.command_context import Context


@declare_command(
    "push",
    "upload a locally built image to the nodes that need it, and print its name in the cluster",
    argument("image", metavar="IMAGE", help="name of an image in the local Docker engine"),
    argument(
        "--stack",
        metavar="STACK",
        help="store the image for this stack, so that the stack's users can run it (default for an operator: their "
        "only stack, or the image's name if they aren't limited to stacks)",
    ),
)
async def _push_image(context: Context, flags: argparse.Namespace) -> None:
    from swarmbus.operations.images.push import choose_push_stack, name_stored_image, push_image  # noqa: PLC0415 - image store tasks don't need it

    (name,), found = await push_image(
        context, flags.image, stack=flags.stack or await choose_push_stack(context, flags.image)
    )
    context.output.print_line(await name_stored_image(context, with_digest(name, found.digest)))


def _add_listening_ports(parser: CommandParser) -> None:
    parser.add_argument(
        "engines", type=int, metavar="PORT", help="port on 127.0.0.1 for requests from the node's engine"
    )
    parser.add_argument("nodes", type=int, metavar="PORT", help="port on 127.0.0.1 for requests from other nodes")


def _add_serve_arguments(parser: CommandParser) -> None:
    _add_listening_ports(parser)
    parser.add_argument("others", type=int, metavar="PORT", help="port on 127.0.0.1 for requests to other nodes")


def _execute_server(flags: argparse.Namespace) -> NoReturn:
    ports = (str(getattr(flags, name)) for name in ("engines", "nodes", "others") if name in flags)
    # With -P, the working directory isn't searched for modules.
    os.execv(sys.executable, (sys.executable, "-P", "-m", "swarmbus.addons.images", *ports))  # noqa: S606 - no shell is needed


@declare_command("take", "store an image that docker save writes to standard input", needs_node=False, is_internal=True)
async def _load_image_archive(context: Context, _: argparse.Namespace) -> None:
    from swarmbus.addons.images.archive import load_archive  # noqa: PLC0415 - loaded only for this subcommand

    context.output.print_line(load_archive(store_for_task(Path.cwd()), sys.stdin.buffer))


@declare_command(
    "held",
    "print an image's digest if this node has the whole image, then all stored blob digests",
    argument("image", metavar="ID", help="image ID in the container engine"),
    needs_node=False,
    is_internal=True,
)
async def _find_stored_image(context: Context, flags: argparse.Namespace) -> None:
    from swarmbus.addons.images.archive import find_image  # noqa: PLC0415 - loaded only for this subcommand

    store = store_for_task(Path.cwd())
    store.open()
    context.output.print_line(find_image(store, flags.image))
    for digest in store.list_digests():
        context.output.print_line(digest)


@declare_command(
    "fetch",
    "download an image from other nodes",
    argument("others", type=int, metavar="PORT", help="port on 127.0.0.1 for requests to other nodes"),
    argument("digest", metavar="DIGEST", help="digest of an image's manifest"),
    argument("--repository", default="images", metavar="NAME", help="the image's name in the store at that port"),
    needs_node=False,
    is_internal=True,
)
async def _fetch_image_from_peers(context: Context, flags: argparse.Namespace) -> None:
    from swarmbus.addons.images.peer_downloads import PeerBlobDownloader  # noqa: PLC0415 - loaded only for this subcommand

    store = store_for_task(Path.cwd())
    store.open()
    PeerBlobDownloader(store, flags.others, context.clock, Random(), flags.repository).download_image(flags.digest)


@declare_command(
    "stack-store",
    "read or write a stack's images on this node",
    argument("operation", metavar="OPERATION", help=f"one of {', '.join(StoreOperation)}"),
    argument("stack", metavar="STACK", help="stack that the image belongs to"),
    argument("digest", metavar="DIGEST", nargs="?", default="", help="image ID or digest of a manifest"),
    argument("--shared-with", metavar="PATTERN", default="", help="stacks that share one size limit"),
    needs_node=False,
    is_internal=True,
)
async def _run_stack_store_operation(context: Context, flags: argparse.Namespace) -> None:
    from swarmbus.addons.images.stack_commands import run_store_operation  # noqa: PLC0415 - loaded only for this subcommand

    sys.stdout.buffer.write(
        run_store_operation(flags.operation, flags.stack, flags.digest, flags.shared_with, context.clock)
    )


COMMANDS = (
    _push_image,
    Command(
        name="serve",
        summary="run a node's image store",
        arguments=_add_serve_arguments,
        replace_process=_execute_server,
        run=lambda _, flags: _execute_server(flags),
        needs_node=False,
        is_internal=True,
    ),
    _find_stored_image,
    _fetch_image_from_peers,
    _load_image_archive,
    Command(
        name="serve-stacks",
        summary="run a node's store for the images of stacks",
        arguments=_add_listening_ports,
        replace_process=_execute_server,
        run=lambda _, flags: _execute_server(flags),
        needs_node=False,
        is_internal=True,
    ),
    _run_stack_store_operation,
)
