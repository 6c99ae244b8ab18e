"""The settings that the supervisor passes to a process.

Every process subclasses ``ProcessSettings`` in its ``config.py``, which shows all defaults. A field such as
``plane_workers`` is passed as ``SWARMBUS_PLANE_WORKERS``, and field names include their units. Only the supervisor
parses and validates user input (``supervisor/settings_reader.py``).
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any, Literal

import msgspec
from msgspec.structs import fields

from swarmbus.kit.model.value import FrozenStruct
from swarmbus.kit.runtime.log import Format

ENVIRONMENT_PREFIX = "SWARMBUS_"
SOCKET_PATH_BYTES_MAX = 107
"""The kernel's limit on the length of a Unix socket path."""
_LONGEST_SOCKET = "run/supervisor.sock"

Positive = Annotated[float, msgspec.Meta(gt=0)]
PositiveInt = Annotated[int, msgspec.Meta(gt=0)]
LogLevel = Literal["debug", "info", "warn", "error", "fatal", "panic"]


class ProcessSettings(FrozenStruct):
    """The settings of every node process. Subclasses must repeat ``frozen=True, kw_only=True``."""

    state_dir: Path
    """The absolute path of the node's state directory."""
    log_level: LogLevel = "info"
    log_format: Format = "text"
    metrics_interval_s: float = 0.0
    """How often this process reports metrics to the supervisor, or 0 to disable metrics."""
    trace_endpoint: str = ""
    """The endpoint that receives traces of users' calls. Empty to disable tracing."""

    diagnosis: bool = False
    """Whether the process serves debug dumps."""

    @property
    def run_dir(self) -> Path:
        """The directory that contains the sockets of the node's processes."""
        return self.state_dir / "run"

    def socket(self, name: str) -> str:
        """Return the path of a process's socket, for example ``socket("raft")``."""
        return str(self.run_dir / f"{name}.sock")


def checked_state_dir(path: Path) -> Path:
    """Return the absolute path. Raises ValueError if it is too long for the node's socket paths."""
    absolute = path.absolute()
    size_max = SOCKET_PATH_BYTES_MAX - len(f"/{_LONGEST_SOCKET}")
    size = len(str(absolute).encode())
    if size > size_max:
        raise ValueError(
            f"the path is {size} bytes long, but Unix socket paths limit it to {size_max}: choose a shorter one"
        )
    return absolute


class SecretString:
    """A string that is never displayed in messages."""

    __slots__ = ("_text",)

    def __init__(self, text: str = "") -> None:
        self._text = text

    def __bool__(self) -> bool:
        return bool(self._text)

    def __repr__(self) -> str:
        return "Secret(…)" if self._text else "Secret()"

    def get_secret_value(self) -> str:
        return self._text


def load_settings[ProcessSettingsT: ProcessSettings](
    settings_class: type[ProcessSettingsT], environment: Mapping[str, str] = os.environ
) -> ProcessSettingsT:
    """Load the settings that the supervisor validated and passed in the environment."""
    values: dict[str, Any] = {}
    for field in fields(settings_class):
        text = environment.get(f"{ENVIRONMENT_PREFIX}{field.name.upper()}")
        if text is not None:
            is_list = field.type is not str and text.startswith("[")
            value = msgspec.json.decode(text) if is_list else text
            values[field.name] = text if field.type is str else parse_setting_value(field.type, value)
    return settings_class(**values)


def parse_setting_value(kind: Any, value: object) -> object:
    """Convert a plain value or its text form to this type. Raises ValueError."""
    return msgspec.convert(value, kind, strict=False, dec_hook=_decode_secret_or_path)


def _decode_secret_or_path(kind: type, value: Any) -> object:
    if kind is SecretString:
        return SecretString(str(value))
    assert kind is Path, f"unsupported setting type {kind}"
    return checked_state_dir(Path(value))
