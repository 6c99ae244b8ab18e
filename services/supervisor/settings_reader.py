"""Reads a node's settings from flags, environment variables, a TOML file, and secret files.

This is the only module that uses pydantic-settings. Its model combines ``config.NodeSettings`` with the advanced
settings of the node's processes. Importing the library costs half as much as running a whole node, so this module is
imported only in short-lived processes or in a subprocess (``settings_subprocess.py``).

Invariants: flags override the environment, which overrides the file, which overrides the defaults. All errors are
reported together, by setting name, and never include a secret. Paths are absolute, because the node's processes run in
another directory.
"""

from __future__ import annotations

import difflib
import json
import os
import tomllib
import unicodedata
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from importlib.util import find_spec
from ipaddress import ip_address
from pathlib import Path
from typing import Annotated, Any, Literal, get_args, get_origin

from msgspec import Meta
from msgspec.structs import replace
from pydantic import (
    AfterValidator,
    BeforeValidator,
    Field,
    PlainValidator,
    TypeAdapter,
    ValidationError,
    ValidationInfo,
    create_model,
)
from pydantic_core import ErrorDetails
from pydantic_settings import (
    BaseSettings,
    NoDecode,
    PydanticBaseSettingsSource,
    SettingsConfigDict,
    TomlConfigSettingsSource,
)

from swarmbus.client.external_ca import read_external_ca
from swarmbus.kit.bus.ports import derive_node_ports, parse_address
from swarmbus.kit.errors import InvalidArgument, Problem, reject
from swarmbus.kit.lifecycle.settings import ENVIRONMENT_PREFIX, SecretString, checked_state_dir
from swarmbus.kit.model.cluster_specs import CaConfig, ClusterSpec, NetworkingConfig
from swarmbus.kit.model.security.credential_text import detect_credential_kind
from swarmbus.kit.model.states import Availability
from swarmbus.kit.model.syntax.value_parsing import parse_duration_s, parse_size_bytes
from swarmbus.kit.model.validation.validate import validate_cluster_spec
from swarmbus.kit.runtime.text_files import read_input_line, read_text
from swarmbus.operations.provision import remote_install
from swarmbus.supervisor.advanced_settings import ADVANCED_OPTIONS, format_value
from swarmbus.supervisor.config import (
    OPTIONS,
    SECRETS,
    VALUE_CHARACTERS_MAX,
    Launch,
    NodeSettings,
    Option,
    StoredOptions,
    parse_grace_period_s,
)
from swarmbus.supervisor.core.options import ONE_TIME, UNIT_REQUEST, OptionSources, plan_options
from swarmbus.supervisor.shell import unit_record
from swarmbus.supervisor.shell.stored_options import OPTIONS_FILE, load_options

TRACING_PACKAGES = ("opentelemetry", "opentelemetry.sdk", "opentelemetry.exporter")
STANDARD_INPUT = "-"
_UNIX = "unix://"
_PATH_SUFFIXES = ("_dir", "_file", "listen_control_api")
"""How the names of the settings that are paths end."""


def load_startup_settings(flags: Mapping[str, object], settings_file: Path | None) -> NodeSettings:
    """Return the settings for starting a node, with the options that it remembers. Raises InvalidArgument."""
    request = unit_record.read_start_request()
    configured = _read_model(flags, settings_file)
    state_dir, is_unit = configured.state_dir, unit_record.is_started_by_unit()
    names = [name for name in _ALL if name in flags or ENVIRONMENT_PREFIX + name.upper() in os.environ]
    given = {name: "" if name in SECRETS else _format_option(name, getattr(configured, name)) for name in names}
    is_complete = configured.reset_options or settings_file is not None
    plan = plan_options(
        OptionSources(
            given=given,
            settings_file=str(settings_file.absolute()) if settings_file else "",
            stored=StoredOptions() if is_complete else load_options(state_dir),
            host_file=_read_host_file(state_dir),
            is_unit=is_unit,
            requested_join_addr=(request or {}).get("join_addr", ""),
            is_reset=configured.reset_options,
            has_joined_cluster=NodeSettings(state_dir=state_dir).has_joined_cluster,
        )
    )
    inherited = {name: text for name, text in plan.inherited.items() if name in _ALL}
    file = Path(plan.to_store.settings_file) if plan.to_store.settings_file else None
    if file and not settings_file and not file.is_file():
        raise _make_settings_file_error(f"the node last used {file}: restore it, or start with --reset-options")
    settings = load_node_settings({**inherited, **flags, "state_dir": state_dir, **(request or {})}, file)
    unit = "" if is_unit else _find_enabled_unit(state_dir)
    launch = Launch(
        # The options of a start outside the node's unit apply to that start only.
        to_store=None if unit else plan.to_store,
        remembered=tuple(sorted(inherited)),
        unit=unit if plan.is_unchanged else "",
        request={name: text for name, text in given.items() if name in UNIT_REQUEST and name not in SECRETS},
        is_requested=request is not None,
        may_lack_options=not (is_unit or is_complete or os.path.exists(state_dir / OPTIONS_FILE))
        and {"listen_remote_api", "advertise_remote_api", "join_addr"}.isdisjoint({*given, *inherited}),
    )
    return replace(settings, launch=launch)


def _find_enabled_unit(state_dir: Path) -> str:
    unit = unit_record.find_recorded_unit(state_dir)
    is_usable = unit and remote_install.has_systemd()
    return unit if is_usable and not remote_install.run_and_get_error("systemctl", "is-enabled", unit) else ""


def _read_host_file(state_dir: Path) -> dict[str, str] | None:
    """Return the options that the node was installed with, or None if the host's file isn't about this node."""
    try:
        is_own = remote_install.get_state_dir({}).resolve() == state_dir.resolve()
        variables = remote_install.read_settings() if is_own and remote_install.get_settings_file().exists() else None
    except OSError, RuntimeError:  # The user has no home directory, or can't read it.
        return None
    if variables is None:
        return None
    options = {name.removeprefix(ENVIRONMENT_PREFIX).lower(): text for name, text in variables.items()}
    return {name: _normalize_option(name, text) for name, text in options.items() if name in _ALL}


def _normalize_option(name: str, text: str) -> str:
    """Return an option in the form that it has after parsing, so that equal values have equal texts."""
    try:
        value = TypeAdapter(_FIELDS[name][0]).validate_python(text) if name not in ONE_TIME else text
    except ValidationError:  # The error is reported if the option applies.
        return text
    return _format_option(name, value)


def _format_option(name: str, value: object) -> str:
    return format_value(_make_absolute(name, value))


def _make_absolute(name: str, value: Any) -> Any:
    """Return a setting's value with absolute paths."""
    if isinstance(value, tuple):
        return tuple(_make_absolute(name, each) for each in value)
    if not isinstance(value, str) or value in {"", STANDARD_INPUT, _UNIX}:
        return value
    if name.endswith(_PATH_SUFFIXES):
        return str(Path(value).absolute())
    return f"{_UNIX}{Path(value.removeprefix(_UNIX)).absolute()}" if value.startswith(_UNIX) else value


def _read_model(flags: Mapping[str, object], settings_file: Path | None) -> Any:
    if settings_file is not None and not settings_file.is_file():
        raise _make_settings_file_error(f"file {settings_file} does not exist")
    model = (
        _SettingsModel
        if settings_file is None
        else type(_SettingsModel.__name__, (_SettingsModel,), {"model_config": {"toml_file": settings_file}})
    )
    try:
        return model(**flags)
    except ValidationError as error:
        raise InvalidArgument.of(tuple(map(_pydantic_error_to_problem, error.errors(include_url=False)))) from None


def load_node_settings(flags: Mapping[str, object], settings_file: Path | None) -> NodeSettings:
    """Return the settings from the flags, environment, and file. Raises InvalidArgument listing every error."""
    read = _read_model(flags, settings_file)
    reject(_find_misplaced_credentials({name: getattr(read, name) for name in OPTIONS if name not in SECRETS}))
    inside = {
        name: _format_option(name, getattr(read, name)) for name in ADVANCED_OPTIONS if name in read.model_fields_set
    }
    settings = NodeSettings(**{name: _make_absolute(name, getattr(read, name)) for name in OPTIONS}, inside=inside)
    if settings.election_tick <= settings.heartbeat_tick:
        raise InvalidArgument.at("settings", "election_tick must be greater than heartbeat_tick")
    if (settings.join_token or settings.join_token_file) and not settings.join_addr:
        reason = "join_token requires join_addr: specify a manager of that cluster with --join-addr HOST:PORT"
        raise InvalidArgument.at("settings", reason)
    return settings


def _find_misplaced_credentials(values: Mapping[str, object]) -> Iterator[Problem]:
    """Yield a problem for each non-secret setting that contains a credential, which would end up in logs and directory
    names.
    """
    for name, value in values.items():
        # Check the path as the user typed it, before it was made absolute.
        if isinstance(value, Path) and value.is_relative_to(Path.cwd()):
            texts = [str(value.relative_to(Path.cwd()))]
        else:
            texts = [str(each) for each in (value if isinstance(value, tuple | list) else (value,))]
        if kind := next(filter(None, map(detect_credential_kind, texts)), ""):
            hint = "pass a join token with --join-token, and an unlock key with --unlock-key"
            yield Problem(path=name, reason=f"must be a path, address, or name, but is {kind}", hint=hint)


def load_secret_files(settings: NodeSettings, flags: Container[str], wanted: Iterable[str] = SECRETS) -> NodeSettings:
    """Return the settings with the secrets read from their files. Raises InvalidArgument.

    A file that is specified by a flag overrides the environment. Otherwise, a secret that is already set overrides its
    file.
    """
    read = {}
    for name in wanted:
        file = f"{name}_file"
        path = getattr(settings, file)
        if path and (file in flags or not getattr(settings, name)):
            read[name] = SecretString(_read_secret_file(settings, name, path))
    return replace(settings, **read)


def _read_secret_file(settings: NodeSettings, name: str, path: str) -> str:
    try:
        text = read_input_line() if path == STANDARD_INPUT else read_text(Path(path))
        reason = "" if text.strip() else "is empty"
    except (OSError, UnicodeDecodeError) as error:
        text, reason = "", f"cannot be read: {getattr(error, 'strerror', None) or 'not a text file'}"
    # The token file is deleted after the join. If the node is missing, the supervisor reports that instead.
    has_joined = settings.has_joined_cluster or (
        unit_record.is_started_by_unit() and bool(unit_record.find_node_record(settings.state_dir))
    )
    if reason and not (name == "join_token" and has_joined):
        raise InvalidArgument.of((Problem(path=f"{name}_file", reason=reason, value=path[:VALUE_CHARACTERS_MAX]),))
    return clean_pasted_secret(text)


def clean_pasted_secret(text: str) -> str:
    """Clean up a pasted token or key: remove quotes, whitespace, and invisible characters, and normalize dashes."""
    plain = "".join("-" if unicodedata.category(each) == "Pd" else each for each in text)
    return "".join(each for each in plain if each.isascii() and each.isprintable() and each not in " \"'`")


class _SettingsSources(BaseSettings):
    """The sources of settings, in order of precedence."""

    model_config = SettingsConfigDict(env_prefix=ENVIRONMENT_PREFIX, extra="forbid", validate_default=False)

    @classmethod
    def settings_customise_sources(
        cls,
        settings_cls: type[BaseSettings],
        init_settings: PydanticBaseSettingsSource,
        env_settings: PydanticBaseSettingsSource,
        dotenv_settings: PydanticBaseSettingsSource,
        file_secret_settings: PydanticBaseSettingsSource,
    ) -> tuple[PydanticBaseSettingsSource, ...]:
        return init_settings, env_settings, _TomlSettingsSource(settings_cls)


class _TomlSettingsSource(TomlConfigSettingsSource):
    def _read_file(self, file_path: Any) -> dict[str, Any]:
        """Parse the file, accepting the encodings that common editors use."""
        try:
            return tomllib.loads(read_text(file_path))
        except (OSError, ValueError) as error:
            raise _make_settings_file_error(str(error)) from None


def _make_settings_file_error(reason: str) -> InvalidArgument:
    return InvalidArgument.of((Problem(path="settings_file", reason=f"cannot be read: {reason}"),))


def _pydantic_error_to_problem(error: ErrorDetails) -> Problem:
    """Convert a pydantic error to a Problem that has the expected format and, unless it is a secret, the given value."""
    name = str(error["loc"][0])
    if name not in _ALL:
        close = difflib.get_close_matches(name, _ALL, 1)
        return Problem(path=name, reason="is not a known setting", hint=f"did you mean {close[0]}?" if close else "")
    own = error.get("ctx", {}).get("error")
    reason = str(own) if isinstance(own, ValueError) else f"must be {_describe_expected_format(_ALL[name])}"
    value = "" if name in SECRETS else str(error["input"])[:VALUE_CHARACTERS_MAX]
    return Problem(path=name, reason=reason, value=value)


def _describe_expected_format(option: Option) -> str:
    kind = option.kind
    if kind is Availability or get_origin(kind) is Literal:
        return ", ".join(map(str, kind if kind is Availability else get_args(kind)))
    return {bool: "true or false", int: "a whole number", float: "a number"}.get(kind, "text") + _describe_bounds(
        option.bounds
    )


def _describe_bounds(bounds: Meta | None) -> str:
    if bounds is None:
        return ""
    return f" from {bounds.ge} to {bounds.le}" if bounds.gt is None else f" above {bounds.gt}"


# -- the pydantic model


def _build_pydantic_field(name: str, option: Option) -> tuple[Any, Any]:
    """Return the pydantic field definition of a setting: its type with validators, and its default."""
    kind = option.kind
    if kind is SecretString:
        kind = Annotated[Any, PlainValidator(lambda text: SecretString(clean_pasted_secret(str(text))))]
    elif kind is Path:
        kind = Annotated[kind, AfterValidator(checked_state_dir)]
    elif isinstance(option.default, tuple):
        kind = Annotated[kind, NoDecode, BeforeValidator(partial(_split_values, _DELIMITERS.get(name, ",")))]
    elif kind is not str:
        kind = Annotated[kind, BeforeValidator(_strip_if_string)]
    if name == "external_ca":
        kind = Annotated[kind, AfterValidator(_check_external_cas)]
    if name in _CHECKS:
        kind = Annotated[kind, AfterValidator(partial(_validate_and_return, _CHECKS[name]))]
    bounds = option.bounds or Meta()
    return kind, Field(option.default, gt=bounds.gt, ge=bounds.ge, le=bounds.le, description=option.description)


def _split_values(delimiter: str, value: object) -> object:
    """Split a string that has several values, either delimited or as a JSON list. Empty values are dropped."""
    if isinstance(value, tuple):
        return tuple(part for part in value if part != "")
    if not isinstance(value, str):
        return value
    if value.startswith("["):
        with suppress(ValueError):
            return json.loads(value)
    return tuple(part.strip() for part in value.split(delimiter) if part.strip())


def _strip_if_string(value: object) -> object:
    return value.strip() if isinstance(value, str) else value


def _validate_and_return[ResultT](check: Callable[[Any], object], value: ResultT) -> ResultT:
    check(value)
    return value


_DELIMITERS = {"external_ca": ";"}
"""The delimiter between values in one variable, if not a comma. An external CA's value contains commas."""


def _check_addresses(value: str | tuple[str, ...]) -> None:
    for address in (value,) if isinstance(value, str) else value:
        if address:
            _parse_or_raise_value_error(derive_node_ports, address)


def _check_external_cas(value: tuple[str, ...], info: ValidationInfo) -> tuple[str, ...]:
    """Validate the external CAs, or return none if the node is already initialized.

    The setting applies only to a new cluster. It is ignored afterward, because the files that it refers to may be gone.
    """
    if _is_node_initialized(info.data.get("state_dir", Path())):
        return ()
    signers = tuple(_parse_or_raise_value_error(read_external_ca, text) for text in value)
    if any(not signer.ca_cert for signer in signers) or len({signer.ca_cert for signer in signers}) > 1:
        raise ValueError("a new cluster has one root: specify the same certificate with cacert= for each external CA")
    _check_cluster_spec(ClusterSpec(ca=CaConfig(external_cas=signers)))
    return value


def _is_node_initialized(state_dir: Path) -> bool:
    """Return whether a node has joined and its root key file is gone, which happens once the store has the key."""
    root_key = state_dir / "certificates" / "swarm-root-ca.key"
    return NodeSettings(state_dir=state_dir).has_joined_cluster and not root_key.exists()


def _check_address_pools(value: tuple[str, ...]) -> None:
    if value:
        _check_cluster_spec(ClusterSpec(networking=NetworkingConfig(default_address_pools=value)))


def _check_engine_address(value: str) -> None:
    if not value.startswith(("unix:///", "unix://.")):
        raise ValueError("must be a local socket, because the engine mounts this node's files: use unix:///path")


def _check_trace_collector_url(value: str) -> None:
    if value and not value.startswith(("http://", "https://")):
        raise ValueError("must be a URL, such as http://host:4318/v1/traces")
    if value and not all(map(find_spec, TRACING_PACKAGES)):
        raise ValueError(
            "tracing requires additional packages: install swarmbus with the `traces` extra (docs/get-started/install.md)"
        )


def _check_loopback_address(value: str) -> None:
    _check_addresses(value)
    host = parse_address(value).host if value else "localhost"
    if host != "localhost" and not _is_loopback(host):
        raise ValueError("must be a loopback address: listen on 127.0.0.1")


def _parse_or_raise_value_error[ResultT](read: Callable[[str], ResultT], text: str) -> ResultT:
    try:
        return read(text)
    except InvalidArgument as error:
        problem = error.problems[0]
        raise ValueError("; ".join(filter(None, (problem.reason, problem.hint)))) from None


def _check_cluster_spec(spec: ClusterSpec) -> None:
    for problem in validate_cluster_spec(spec):
        raise ValueError(f"{problem.value} {problem.reason}{f'; {problem.hint}' if problem.hint else ''}".strip())


def _is_loopback(host: str) -> bool:
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return False


_CHECKS: Mapping[str, Callable[[Any], object]] = {
    "listen_remote_api": _check_addresses,
    "advertise_remote_api": _check_addresses,
    "join_addr": _check_addresses,
    "listen_metrics": _check_addresses,
    "listen_discovery": _check_addresses,
    "listen_dns": _check_addresses,
    "listen_debug": _check_loopback_address,
    "default_addr_pool": _check_address_pools,
    "engine_addr": _check_engine_address,
    "trace_endpoint": _check_trace_collector_url,
    "restart_grace": lambda value: _parse_or_raise_value_error(
        partial(parse_grace_period_s, path="restart_grace"), value
    ),
    "log_file_size": lambda value: _parse_or_raise_value_error(partial(parse_size_bytes, path="log_file_size"), value),
    "log_file_age": lambda value: _parse_or_raise_value_error(partial(parse_duration_s, path="log_file_age"), value),
    "task_log_size": lambda value: _parse_or_raise_value_error(partial(parse_size_bytes, path="task_log_size"), value),
    "task_log_age": lambda value: _parse_or_raise_value_error(partial(parse_duration_s, path="task_log_age"), value),
}
"""The validators that apply to a setting in addition to its type."""


_ALL = {**OPTIONS, **ADVANCED_OPTIONS}
_FIELDS: dict[str, Any] = {name: _build_pydantic_field(name, option) for name, option in _ALL.items()}
_SettingsModel = create_model("NodeSettings", __base__=_SettingsSources, **_FIELDS)
