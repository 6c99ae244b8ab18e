"""The subcommands of ``swarmctl secret`` and ``swarmctl config``, which differ only in the object type."""

from __future__ import annotations

import argparse
import errno
import sys
from collections.abc import Callable

from msgspec.structs import replace

from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.command_registry import Command
from swarmbus.cli.framework.parser import CommandParser, UsageError, add_repeatable_flag
from swarmbus.cli.subcommands.common_subcommands import ObjectTypeCommands, parse_labels
from swarmbus.client.secrets_configs import Configs, Secrets
from swarmbus.kit.errors import reject
from swarmbus.kit.model.objects import Config, Secret
from swarmbus.kit.model.objects_part import list_rotation_notes
from swarmbus.kit.model.spec_edits import without_keys
from swarmbus.kit.model.specs import Annotations, ConfigSpec, DriverConfig, SecretSpec
from swarmbus.kit.model.syntax.time_format import format_timestamp
from swarmbus.kit.runtime.text_files import format_secret_path, read_file, read_stream
from swarmbus.operations.scaling import describe_held_rotations
from swarmbus.spec.flags.checking_parser import find_missing_removals

STANDARD_INPUT = "-"
_READ_BYTES_MAX = 16 << 20
"""The maximum number of bytes to read.

It is larger than any object can hold, so that validation can report the exact size of a file that is somewhat too
large.
"""
INTERNAL_LABEL_PREFIX = "swarmbus."
"""The prefix of internal labels, which ``inspect`` shows and ``ls`` hides."""


class SecretOrConfigCommands:
    def __init__(self, noun: str) -> None:
        self.noun = noun
        self._objects = ObjectTypeCommands[Secret | Config](
            name=noun,
            objects=lambda client: client.secrets if noun == "secret" else client.configs,
            columns={"VERSION": _format_version, "LABELS": _format_labels},
            times=("CREATED", "UPDATED"),
            page=format_secret_or_config,
            bare=(lambda client: client.configs.list(bare=True)) if noun == "config" else None,
        )

    def build_commands(self) -> tuple[Command, ...]:
        noun = self.noun
        return (
            Command(
                name="create",
                summary=f"create a {noun} from a file or from standard input",
                arguments=self._add_create_arguments,
                run=self._create,
            ),
            self._objects.build_list_command(),
            Command(
                name="inspect",
                summary=f"show a {noun} and the services that use each version"
                + ("" if noun == "config" else " (without its data)"),
                arguments=self._objects.add_inspect_arguments,
                run=self._inspect,
            ),
            Command(
                name="update",
                summary=f"change a {noun}'s labels",
                arguments=self._add_update_arguments,
                run=self._update,
            ),
            Command(
                name="rotate",
                summary="create a new version and update the services that use it; failed updates roll back",
                arguments=self._add_rotate_arguments,
                run=self._rotate,
            ),
            self._objects.build_remove_command(f"remove {noun}s with all of their versions"),
        )

    async def _inspect(self, context: Context, flags: argparse.Namespace) -> None:
        payload = await self._objects.show(context, flags)
        if payload is None:
            return
        from swarmbus.dispatcher.core.versions.specs import iter_secret_and_config_ids  # noqa: PLC0415 - only needed for inspect

        all_versions = [each for each in await self._get_client_api(context).list() if each.name == payload.name]
        versions: dict[str, int] = {each.id: each.number for each in all_versions}
        for service in await context.client.services.list():
            used = sorted(
                {versions[each] for each in iter_secret_and_config_ids(service.spec.task.container) if each in versions}
            )
            if used:
                context.output.print_line(f"Used by:  {service.name}, version {', '.join(map(str, used))}")

    # -- create and rotate

    def _add_create_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("name", metavar="NAME", help=f"name of the {self.noun}")
        parser.add_argument(
            "file",
            nargs="?",
            default=STANDARD_INPUT,
            metavar="FILE",
            help="file to read the data from, or - for standard input",
        )
        parser.add_argument(
            "-f",
            "--file",
            dest="from_file",
            metavar="FILE",
            help="file to read the data from (alternative to the FILE argument)",
        )
        parser.declare_ignored("FILE", with_flag="--file")
        if self.noun == "secret":
            driver = "executable on the nodes that provides the secret; see docs/reference/driver-protocols.md"
            parser.add_argument("-d", "--driver", default="", metavar="DRIVER", help=driver)
        add_repeatable_flag(parser, "--label", "-l", metavar="KEY=VALUE", help="set a label (repeatable)")
        parser.add_argument(
            "--template-driver",
            default="",
            metavar="DRIVER",
            help="set to 'golang' to expand {{…}} templates in the data for each task",
        )

    async def _create(self, context: Context, flags: argparse.Namespace) -> None:
        labels = parse_labels(flags.label, "--label")
        annotations, templating = Annotations(name=flags.name, labels=labels), flags.template_driver
        file = flags.from_file or flags.file
        api = self._get_client_api(context)
        if isinstance(api, Secrets):
            driver = DriverConfig(name=flags.driver)
            data = b"" if flags.driver and file == STANDARD_INPUT else read_file_or_stdin(file, is_secret=True)
            secret = SecretSpec(annotations=annotations, data=data, templating=templating, driver=driver)
            _validate_spec(secret)
            result: Secret | Config = await api.create(secret)
        else:
            config = ConfigSpec(annotations=annotations, data=read_file_or_stdin(file), templating=templating)
            _validate_spec(config)
            result = await api.create(config)
        context.output.print_line(result.id)

    def _add_rotate_arguments(self, parser: CommandParser) -> None:
        self._objects.add_object_argument(parser)
        parser.add_argument(
            "file",
            nargs="?",
            default=STANDARD_INPUT,
            metavar="FILE",
            help="file to read the new data from, or - for standard input",
        )

    async def _rotate(self, context: Context, flags: argparse.Namespace) -> None:
        api = self._get_client_api(context)
        old: Secret | Config = await api.get(flags.ref)
        uses_driver = isinstance(old, Secret) and old.spec.driver.name and flags.file == STANDARD_INPUT
        data = b"" if uses_driver else read_file_or_stdin(flags.file, is_secret=isinstance(old, Secret))
        _validate_spec(replace(old.spec, data=data))
        rotation = await api.rotate(flags.ref, data)
        result = rotation.secret or rotation.config
        assert result is not None, "a rotation creates a secret or a config"
        context.output.print_line(result.id)
        held = await describe_held_rotations(context.client, rotation.services)
        users = ", ".join(sorted({*rotation.services} - held.keys())) or "none"
        context.output.print_to_stderr(f"version {result.number}; services being updated: {users}")
        context.output.print_warnings((*held.values(), *list_rotation_notes(old.spec.annotations)))

    # -- update

    def _add_update_arguments(self, parser: CommandParser) -> None:
        self._objects.add_object_argument(parser)
        add_label_update_flags(parser)

    async def _update(self, context: Context, flags: argparse.Namespace) -> None:
        if not flags.label_add and not flags.label_rm:
            raise UsageError(
                "there is nothing to change: no update flags were given", f"see `swarmctl {self.noun} update --help`"
            )
        relabel = build_label_updater(context, flags)
        api = self._get_client_api(context)
        if isinstance(api, Secrets):
            result: Secret | Config = await api.update(
                flags.ref, lambda spec: replace(spec, annotations=relabel(spec.annotations))
            )
        else:
            result = await api.update(flags.ref, lambda spec: replace(spec, annotations=relabel(spec.annotations)))
        context.output.print_line(result.id)

    # -- helpers

    def _get_client_api(self, context: Context) -> Secrets | Configs:
        return context.client.secrets if self.noun == "secret" else context.client.configs


def add_label_update_flags(parser: CommandParser) -> None:
    add_repeatable_flag(parser, "--label-add", metavar="KEY=VALUE", help="add or replace a label")
    add_repeatable_flag(parser, "--label-rm", metavar="KEY", help="remove a label")


def build_label_updater(context: Context, flags: argparse.Namespace) -> Callable[[Annotations], Annotations]:
    """Return a function that applies the label flags. Raises InvalidArgument for an invalid label."""
    added = parse_labels(flags.label_add, "--label-add")

    def apply_label_changes(old: Annotations) -> Annotations:
        context.output.print_warnings(find_missing_removals(flags.label_rm, old.labels))
        remaining = without_keys(old.labels, *flags.label_rm)
        return replace(old, labels={**remaining, **added})

    return apply_label_changes


def read_file_or_stdin(source: str, *, is_secret: bool = False) -> bytes:
    """Return the bytes of a file or of standard input. Raises UsageError if it is unreadable or far too large."""
    try:
        if source == STANDARD_INPUT:
            return read_stream(sys.stdin.buffer, _READ_BYTES_MAX)
        return read_file(source, _READ_BYTES_MAX)
    except OSError as error:
        if source == STANDARD_INPUT:
            name = "standard input"
        elif is_secret:
            name = format_secret_path(source)
        else:
            name = source
        hint = "a secret must be smaller than 500 KiB, and a config or resource smaller than 1,000 KiB"
        raise UsageError(f"cannot read {name}: {error.strerror}", hint if error.errno == errno.EFBIG else "") from error


def _validate_spec(spec: SecretSpec | ConfigSpec) -> None:
    """Validate a spec locally, because an oversized one would fail before it reached the manager's validation.

    Raises InvalidArgument.
    """
    from swarmbus.kit.model.validation.validate import validate_config_spec, validate_secret_spec  # noqa: PLC0415 - only this function needs the validation rules

    reject(validate_secret_spec(spec) if isinstance(spec, SecretSpec) else validate_config_spec(spec))


def _format_version(payload: Secret | Config) -> str:
    return str(payload.number) if payload.superseded_by is None else f"{payload.number} (superseded)"


def _format_labels(payload: Secret | Config) -> str:
    labels = sorted(payload.spec.annotations.labels.items())
    return ", ".join(f"{key}={value}" for key, value in labels if not key.startswith(INTERNAL_LABEL_PREFIX))


def format_secret_or_config(payload: Secret | Config) -> list[str]:
    lines = [
        f"ID:       {payload.id}",
        f"Name:     {payload.name}",
        f"Version:  {payload.number}"
        + ("" if payload.superseded_by is None else f", superseded by {payload.superseded_by}"),
        f"Created:  {format_timestamp(payload.meta.created_at)}",
        f"Updated:  {format_timestamp(payload.meta.updated_at)}",
    ]
    lines += [f"Label:    {key}={value}" for key, value in sorted(payload.spec.annotations.labels.items())]
    if isinstance(payload, Secret) and payload.spec.driver.name:
        lines.append(f"Driver:   {payload.spec.driver.name}")
    if isinstance(payload, Config):
        lines += ["Data:", *payload.spec.data.decode(errors="replace").splitlines()]
    return lines
