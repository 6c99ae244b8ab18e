"""Parses ``--external-ca``, which specifies an external signer as ``protocol=cfssl,url=https://…,cacert=FILE``."""

from __future__ import annotations

from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.model.cluster_specs import ExternalCa
from swarmbus.kit.model.text import decode_bytes
from swarmbus.kit.runtime.text_files import read_file

PATH = "external_ca"
FORM = "protocol=cfssl,url=https://HOST:PORT/api/v1/cfssl/sign,cacert=FILE"
KEYS = ("protocol", "url", "cacert", "authkey", "profile", "label")


def read_external_ca(text: str) -> ExternalCa:
    """Parse an external CA argument and read the files that it names. Raises InvalidArgument."""
    fields: dict[str, str] = {}
    for part in text.split(","):
        name, sign, value = part.strip().partition("=")
        if not sign or name not in KEYS:
            hint = f"use {FORM}; optional fields: {', '.join(KEYS[3:])}"
            raise InvalidArgument.at(PATH, f"has an unknown field {part.strip()!r}", hint=hint)
        fields[name] = value
    if "url" not in fields:
        raise InvalidArgument.at(PATH, "has no url field", hint=f"use {FORM}")
    options: dict[str, str] = {name: fields[name] for name in ("profile", "label") if name in fields}
    if "authkey" in fields:
        options["auth_key"] = _read_file_field(fields["authkey"]).strip()
    return ExternalCa(
        protocol=fields.get("protocol", "cfssl"),
        url=fields["url"],
        options=options,
        ca_cert=_read_file_field(fields["cacert"]).encode() if "cacert" in fields else b"",
    )


def _read_file_field(path: str) -> str:
    try:
        return decode_bytes(read_file(path))
    except OSError as error:
        reason = f"refers to {path}, which cannot be read: {error.strerror}"
        raise InvalidArgument.at(PATH, reason, hint="specify a file on this host") from None
