"""A remedy's text is rendered from its commands, which issues send under an additional key."""

from __future__ import annotations

import msgspec

from swarmbus.kit.messages.redaction import redact_for_role
from swarmbus.kit.model.security.users import UserRole
from swarmbus.kit.model.status.issues import Issue
from swarmbus.kit.model.status.remedy import Placeholder, get_remedy, host_command, host_script, suggest, swarmctl
from swarmbus.kit.wire import codec

REMEDY = suggest("run ", swarmctl("secret rotate", "a; b", Placeholder("FILE")), " or ", swarmctl("node ls"))
ISSUE = Issue(about="service web", state="running", waits_for="user action", **REMEDY.fields)


def test_remedy_quotes_arguments_only_in_text() -> None:
    assert REMEDY.text == "run `swarmctl secret rotate 'a; b' FILE` or `swarmctl node ls`"
    assert REMEDY.commands[0].argv == ("swarmctl", "secret", "rotate", "a; b", "FILE")


def test_remedy_lists_each_command_once_with_its_kind() -> None:
    remedy = suggest(REMEDY, host_command("supervisor doctor"), host_script("a && b"), REMEDY)
    assert [each.kind for each in remedy.commands] == ["template", "ready", "host", "host"]
    assert remedy.commands[-1].argv == ("sh", "-c", "a && b")


def test_remedy_takes_no_command_from_text() -> None:
    assert suggest("the service suggests: `swarmctl stack rollback shop`").commands == ()


def test_issue_sends_remedy_as_string_with_additional_commands() -> None:
    data = codec.encode(ISSUE)
    assert msgspec.msgpack.decode(data)["mend"] == REMEDY.text
    assert get_remedy(codec.decode(Issue, data)) == REMEDY


def test_viewer_receives_commands_that_text_shows() -> None:
    assert get_remedy(redact_for_role(UserRole.VIEWER, ISSUE)) == REMEDY
