"""Defines which spec fields support templates, and which values templates can reference.

The template language is in ``kit/model/template_language``.

    {{.Service.ID}} {{.Service.Name}} {{index .Service.Labels "key"}} {{.Service.Labels.key}}
    {{.Node.ID}} {{.Node.Hostname}} {{.Node.Platform.Architecture}} {{.Node.Platform.OS}}
    {{.Task.ID}} {{.Task.Name}} {{.Task.Slot}} {{.Task.Port}} {{.Task.Port "name"}} {{.Task.Volume "name"}}

Templates are expanded in env, in hostname, and in each mount's source, target, labels, and driver options. They are
also expanded in the payload of a secret or config whose ``templating`` is ``golang``. A payload can additionally use
{{env "NAME"}} for one of the task's variables, and {{secret "file"}} or {{config "file"}} for the stored payload that
the task sees under that file name. Variables of process tasks, and of containers that opt in, can also use
{{secret "file"}} and {{config "file"}}, which give the payload as the task sees it.

A missing label expands to an empty string. Any other unknown name raises TemplateError, which rejects the task with
that reason. So does a template that exceeds a limit in ``kit/model/template_limits``.

The command and its arguments may contain templates meant for the executable itself, as in
``docker ps --format '{{.Names}}'``. Therefore only the templates listed above are expanded there, and all other text is
left unchanged.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping
from dataclasses import dataclass, field

import msgspec

from swarmbus.agent.core.ports import format_port_placeholder
from swarmbus.kit.errors import Code, SwarmError
from swarmbus.kit.model.specs import ContainerSpec, Mount, Platform
from swarmbus.kit.model.storage.local_volumes import NAME_MAX
from swarmbus.kit.model.syntax.hostname import HOSTNAME_MAX
from swarmbus.kit.model.syntax.template_language import Names, expand_template, expand_valid_templates
from swarmbus.kit.model.syntax.template_parser import BadTemplate, Budget, TemplateTooLarge, find_action_at_position
from swarmbus.kit.model.validation.template_limits import (
    GOLANG,
    PATH_LENGTH_MAX,
    hostname_template_limits,
    mount_source_template_limits,
    secret_config_template_limits,
    source_length_max,
    spec_template_limits,
)

BYTES = "surrogateescape"
"""The error handler that lets strings carry bytes that aren't valid UTF-8."""


class TemplateError(SwarmError):
    """A template can't be expanded. The message identifies the template and the cause, but never quotes a payload."""

    code = Code.INVALID_ARGUMENT


@dataclass(frozen=True, slots=True, kw_only=True)
class SpecTemplateScope(Names):
    """The values that templates can reference."""

    task_id: str
    task_name: str
    task_slot: str
    """The slot number, or the node ID for a task without a slot."""
    service_id: str
    service_name: str
    service_labels: dict[str, str]
    node_id: str
    node_hostname: str
    node_platform: Platform
    port_names: frozenset[str]
    volumes: Mapping[str, str] = field(default_factory=dict)
    """The path at which the task sees each volume, keyed by the task's name for the volume."""

    def field(self, name: str) -> object:
        if name.startswith(".Service.Labels."):
            return self.service_labels.get(name.removeprefix(".Service.Labels."), "")
        if name == ".Service.Labels":
            return self.service_labels
        if name == ".Task.Volume" and self.volumes:
            return next(iter(self.volumes.values()))
        return {
            ".Task.ID": self.task_id,
            ".Task.Name": self.task_name,
            ".Task.Slot": self.task_slot,
            ".Task.Port": format_port_placeholder(""),
            ".Service.ID": self.service_id,
            ".Service.Name": self.service_name,
            ".Node.ID": self.node_id,
            ".Node.Hostname": self.node_hostname,
            ".Node.Platform.Architecture": self.node_platform.architecture,
            ".Node.Platform.OS": self.node_platform.os,
        }[name]

    def call_function(self, name: str, arguments: tuple[object, ...]) -> object:
        """Evaluate a template function. A spec can only look up ports and volumes by name."""
        match name, arguments:
            case ".Task.Port", (str() as port,):
                if port not in self.port_names:
                    raise BadTemplate(f"the service publishes no port named {port!r}")
                return format_port_placeholder(port)
            case ".Task.Volume", (str() as volume,):
                if volume not in self.volumes:
                    known = ", ".join(self.volumes) or "none"
                    raise BadTemplate(f"the task has no volume named {volume!r} (available: {known})")
                return self.volumes[volume]
            case _:
                raise KeyError(name)


@dataclass(slots=True, kw_only=True)
class FileTemplateScope(Names):
    """The values that a template in the content of a secret or config can reference."""

    scope: SpecTemplateScope
    env: Mapping[str, str]
    secrets: Mapping[str, bytes] = field(repr=False)
    """The content of the task's secrets, keyed by the file name that the task sees."""
    configs: Mapping[str, bytes] = field(repr=False)
    variables: Mapping[str, str] = field(default_factory=dict)
    """Templates of the variables that reference secrets or configs. These variables aren't in ``env``."""
    budget: Budget = field(default_factory=secret_config_template_limits)
    """The template expansion limits, which all of the task's secrets and configs share."""
    used_secret: bool = False
    """Whether a secret was inserted into the payload, which makes the payload sensitive too."""

    def field(self, name: str) -> object:
        return self.scope.field(name)

    def call_function(self, name: str, arguments: tuple[object, ...]) -> object:
        match name, arguments:
            case "env", (str() as variable,) if variable in self.variables:
                self.used_secret = True
                files = {"secret": self.secrets, "config": self.configs}
                return expand_template(
                    self.variables[variable], EnvVarTemplateScope(scope=self.scope, files=files), self.budget
                )
            case "env", (str() as variable,):
                return self.env.get(variable, "")
            case "secret", (str() as file,):
                self.used_secret = True
                return _get_secret_or_config_text("secret", file, self.secrets)
            case "config", (str() as file,):
                return _get_secret_or_config_text("config", file, self.configs)
            case _:
                return self.scope.call_function(name, arguments)


@dataclass(frozen=True, slots=True, kw_only=True)
class EnvVarTemplateScope(Names):
    """The values available to the template of an environment variable that references secrets or configs."""

    scope: SpecTemplateScope
    files: Mapping[str, Mapping[str, bytes]] = field(repr=False)
    """Secrets and configs by object type and file name."""

    def field(self, name: str) -> object:
        return self.scope.field(name)

    def call_function(self, name: str, arguments: tuple[object, ...]) -> object:
        match name, arguments:
            case (("secret" | "config"), (str() as file,)):
                data = self.files[name].get(file)
                if data is None:
                    raise BadTemplate(f"the task has no {name} {file!r}")
                # Strip the trailing newline that editors and `echo` add, because it isn't part of a password or
                # address.
                return data.decode(errors=BYTES).removesuffix("\n")
            case _:
                return self.scope.call_function(name, arguments)


def expand_spec_templates(container: ContainerSpec, scope: SpecTemplateScope, budget: Budget | None) -> ContainerSpec:
    """Return the spec with its templates expanded. Raises TemplateError."""
    sources, others = mount_source_template_limits(), budget or spec_template_limits()

    def expand_argument(text: str) -> str:
        try:
            return expand_valid_templates(text, scope, others)
        except TemplateTooLarge as error:
            raise TemplateError(f"invalid template in the command: {error.reason}") from None

    def expand_variable(line: str) -> str:
        return render(line, scope, f"variable {line.partition('=')[0]}", others)

    def expand_map(values: dict[str, str], description: str) -> dict[str, str]:
        return {key: render(value, scope, f"{description} {key}", others) for key, value in values.items()}

    def expand_mount(mount: Mount) -> Mount:
        return msgspec.structs.replace(
            mount,
            source=render_mount_source(mount, scope, sources),
            target=render(mount.target, scope, "a mount's target", others, PATH_LENGTH_MAX),
            labels=expand_map(mount.labels, "a volume's label"),
            volume_driver_options=expand_map(mount.volume_driver_options, "a volume's option"),
        )

    # Skip the HOSTNAME_MAX check if the name contains a port placeholder (marked by NUL), because the placeholder is
    # longer than the port number that replaces it.
    hostname = render(container.hostname, scope, "the host name", hostname_template_limits(), NAME_MAX)
    if len(hostname) > HOSTNAME_MAX and "\0" not in hostname:
        raise TemplateError(
            f"the host name {hostname!r} has {len(hostname)} characters, and the limit is {HOSTNAME_MAX}"
        )
    return msgspec.structs.replace(
        container,
        command=tuple(map(expand_argument, container.command)),
        args=tuple(map(expand_argument, container.args)),
        env=tuple(map(expand_variable, container.env)),
        hostname=hostname,
        mounts=tuple(map(expand_mount, container.mounts)),
    )


def render_mount_source(mount: Mount, scope: SpecTemplateScope, budget: Budget) -> str:
    """Expand the templates in a mount's source; raises TemplateError.

    ``budget`` tracks the expansion limits. All mounts of a task share one, created by ``mount_source_template_limits``.
    """
    return render(mount.source, scope, "a mount's source", budget, source_length_max(mount))


def render(
    text: str,
    scope: SpecTemplateScope,
    description: str = "",
    budget: Budget | None = None,
    length_max: int = sys.maxsize,
) -> str:
    """Expand the templates in one string of a spec.

    Raises TemplateError, whose message includes ``description`` and quotes only the failing ``{{...}}`` expression. The
    surrounding text is omitted because it may be a password, and anyone who can view the task can read the error.
    """
    try:
        return expand_template(text, scope, budget or spec_template_limits(), length_max)
    except TemplateTooLarge as error:
        raise TemplateError(f"{description or 'template'}: {error.reason}") from None
    except BadTemplate as error:
        where = " in ".join(filter(None, (find_action_at_position(text, error.location), description))) or "template"
        raise TemplateError(f"{where}: {error.reason}") from None


def render_env_variable(name: str, text: str, scope: EnvVarTemplateScope, budget: Budget) -> bytes:
    """Expand a variable that references secrets or configs. Raises TemplateError, which quotes no expanded values."""
    try:
        return f"{name}={expand_template(text, scope, budget)}".encode(errors=BYTES)
    except TemplateTooLarge as error:
        raise TemplateError(f"variable {name}: {error.reason}") from None
    except BadTemplate as error:
        description = find_action_at_position(text, error.location) or "its template"
        raise TemplateError(f"variable {name}: {description} cannot be expanded") from None


def render_secret_or_config(data: bytes, templating: str, scope: FileTemplateScope, description: str) -> bytes:
    """Return the content of a secret or config as the task sees it, with any templates expanded.

    Raises TemplateError, whose message includes ``description`` and a line number, but none of the content.
    """
    if not templating:
        return data
    if templating != GOLANG:
        raise TemplateError(f"{description}: unsupported template driver {templating!r}: only {GOLANG} is supported")
    try:
        return expand_template(data.decode(), scope, scope.budget).encode(errors=BYTES)
    except TemplateTooLarge as error:
        raise TemplateError(f"{description}: {error.reason}") from None
    except UnicodeDecodeError:
        raise TemplateError(f"{description}: a template must be UTF-8 text") from None
    except BadTemplate as error:
        raise TemplateError(f"{description}: cannot expand its template at line {error.location.line}") from None


def _get_secret_or_config_text(kind: str, file: str, known: Mapping[str, bytes]) -> str:
    data = known.get(file)
    if data is None:
        raise BadTemplate(f"the task has no {kind} {file!r}")
    try:
        return data.decode()
    except UnicodeDecodeError:
        raise BadTemplate(f"{kind} {file!r} is not text, so a template cannot include it") from None
