"""Defines the input of a native process: one JSON file, which its program decodes into its own type.

Each field of the file is a driver option with JSON, in which no template is expanded. A 0.5.0 manager and client
preserve these options. A 0.5.0 agent rejects them, so no program runs without its input.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import msgspec

INPUT_VARIABLE: Final = "SWARMBUS_INPUT"
"""The path of the file, if the task has any input."""
SETTINGS: Final = "input_settings"
"""A change to this option replaces the tasks. The other two only apply to later tasks."""
CONFIGURATION: Final = "input_configuration"
"""The initial value of what a running program can reload."""
ORIGIN: Final = "input_origin"
"""The source of the data for a first start."""
INPUT_OPTIONS: Final = (SETTINGS, CONFIGURATION, ORIGIN)


def encode_input(options: Mapping[str, str]) -> bytes:
    """Return the file's content. Its fields are the options that aren't empty, without their prefix."""
    return msgspec.json.encode(
        {name.removeprefix("input_"): msgspec.Raw(text) for name in INPUT_OPTIONS if (text := options.get(name))}
    )
