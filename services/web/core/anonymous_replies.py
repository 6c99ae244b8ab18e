"""Redacts a reply for an anonymous client, which sees no more than a viewer, and no output of tasks.

A task's error quotes the output of its health check. Update statuses, issues, and findings quote that error, so this
module searches all the text of a reply instead of listing fields.
"""

from __future__ import annotations

from typing import Any

import msgspec

from swarmbus.kit.messages.control import ObjectEvent
from swarmbus.kit.messages.redaction import redact_for_role
from swarmbus.kit.model.security.users import UserRole
from swarmbus.kit.model.status.probe_output import may_quote_probe_output, without_probe_output
from swarmbus.kit.model.status.reasons import Reason, ReasonCode
from swarmbus.kit.state.tables import Table, decode_object, encode_object


def redact_for_anonymous(reply: Any) -> Any:
    reply = redact_for_role(UserRole.VIEWER, reply)
    return _remove_probe_output(reply) if may_quote_probe_output(msgspec.msgpack.encode(reply)) else reply


def _remove_probe_output(value: Any) -> Any:
    match value:
        case str():
            return without_probe_output(value)
        case Reason(code=ReasonCode.NEVER_HEALTHY):
            # The detail lacks the words before it in the task's error, which mark the start of a probe's response.
            detail = without_probe_output(f"healthy: {value.detail}").removeprefix("healthy: ")
            return msgspec.structs.replace(value, detail=detail)
        case ObjectEvent():
            new, old = (
                data and encode_object(_remove_probe_output(decode_object(Table(value.table), data)))
                for data in (value.object, value.old)
            )
            return msgspec.structs.replace(value, object=new, old=old)
        case msgspec.Struct():
            fields = {name: _remove_probe_output(getattr(value, name)) for name in value.__struct_fields__}
            return msgspec.structs.replace(value, **fields)
        case tuple():
            return tuple(map(_remove_probe_output, value))
        case dict():
            return {key: _remove_probe_output(each) for key, each in value.items()}
        case _:
            return value
