"""Removes the secrets, configs, and networks that a stack no longer uses."""

from __future__ import annotations

from collections.abc import Iterable

from swarmbus.kit.errors import NotFound, SwarmError
from swarmbus.kit.model.status.transient import is_transient
from swarmbus.operations.context import Context


async def prune_objects(context: Context, objects: Iterable[tuple[str, str]]) -> tuple[tuple[str, str], ...]:
    """Remove networks, secrets, and configs, each given by its type and name. Return those that are gone."""
    removed = []
    for noun, name in objects:
        try:
            await remove_stack_resource(context, noun, name)
        except NotFound:
            pass
        except SwarmError as error:
            if is_transient(error):
                raise
            context.output.print_to_stderr(f"leaving {noun} {name} for now: {error}")
            continue
        removed.append((noun, name))
    return tuple(removed)


async def remove_stack_resource(context: Context, noun: str, name: str) -> None:
    """Remove a network, secret, or config. Raises a SwarmError if it is in use."""
    context.output.print_to_stderr(f"removing {noun} {name}")
    match noun:
        case "secret":
            await context.client.secrets.remove(name)
        case "config":
            await context.client.configs.remove(name)
        case _:
            await context.client.networks.remove(name)
