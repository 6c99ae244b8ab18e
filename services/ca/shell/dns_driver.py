"""Runs a DNS driver to set and remove the TXT records for ACME DNS-01 challenges.

A DNS driver is an executable that updates a DNS provider. See docs/reference/driver-protocols.md.

Invariants: setting or removing a record is idempotent, and a failure to remove a record doesn't block other work.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

import msgspec

from swarmbus.kit import errors
from swarmbus.kit.model.value import Value
from swarmbus.kit.runtime.drivers.driver_executable import find_driver_executable, run_driver_step
from swarmbus.kit.runtime.log import Log

VISIBLE_MAX_S = 3600


class DnsRecordRequest(Value, omit_defaults=False):
    """The JSON input of a DNS driver."""

    protocol: int = 1
    name: str
    text: str


class DnsDriver:
    """A DNS driver executable in a directory on this node."""

    def __init__(self, directory: Path, name: str) -> None:
        self._directory = directory
        self._name = name
        self._log = Log("dns")

    async def publish(self, records: Mapping[str, str]) -> float:
        """Set TXT records, and return their propagation delay in seconds. ``records`` maps each value to its DNS name.

        On failure, removes the records and raises SwarmError.
        """
        wait_s = 0
        try:
            for text, name in records.items():
                wait_s = max(wait_s, self._parse_propagation_delay(await self._run_executable("set", name, text)))
        except errors.SwarmError:
            await self.remove_txt_records(records)
            raise
        return wait_s

    async def remove_txt_records(self, records: Mapping[str, str]) -> None:
        """Remove records. A record that can't be removed is logged and left in place."""
        for text, name in records.items():
            try:
                await self._run_executable("remove", name, text)
            except errors.SwarmError as error:
                self._log.warning(
                    "failed to remove TXT record of the ACME DNS challenge", record=name, text=text, cause=str(error)
                )

    async def _run_executable(self, step: str, name: str, text: str) -> bytes:
        program = find_driver_executable(self._directory, self._name, "DNS")
        return await run_driver_step(program, step, msgspec.json.encode(DnsRecordRequest(name=name, text=text)))

    def _parse_propagation_delay(self, output: bytes) -> int:
        text = output.decode(errors="replace").strip() or "0"
        if not (text.isascii() and text.isdigit() and len(text) <= len(str(VISIBLE_MAX_S))):
            raise errors.FailedPrecondition(
                f"DNS driver {self._name} set: printed {text[:50]!r}, which is not a number of seconds"
            )
        return min(int(text), VISIBLE_MAX_S)
