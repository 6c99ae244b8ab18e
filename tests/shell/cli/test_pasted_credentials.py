"""Commands never print a credential that was pasted in the wrong place, and never read endless input."""

from __future__ import annotations

import base64
import io
import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from msgspec.structs import replace

from swarmbus import Client, InvalidArgument
from swarmbus.cli.formatting.output import CommandOutput
from swarmbus.cli.framework.command_registry import build_command_parser, list_command_groups
from swarmbus.cli.framework.parser import UsageError
from swarmbus.cli.swarmctl import _parse_and_run_command, main
from swarmbus.client.credential import Credential, encode_credential
from swarmbus.kit.model.security import tokens, users
from swarmbus.kit.model.security.credential_text import detect_credential_kind, redact_credentials
from swarmbus.supervisor.settings_reader import load_node_settings, load_secret_files
from tests.support.fakes.control_server import ServedSocket

Capture = pytest.CaptureFixture[str]
KEY = bytes(range(200, 232))
KEY_TEXT = base64.b64encode(KEY).decode().rstrip("=")
USER_TOKEN = users.build_user_token(KEY)
JOIN_TOKEN = tokens.build_join_token("a" * tokens.DIGEST_DIGITS, KEY[: tokens.SECRET_BYTES])
CREDENTIAL = encode_credential(
    Credential(
        user="ci", role=users.UserRole.VIEWER, cluster_id="c", ends_at=1.0, secret=KEY, roots=b"", managers=(),
        token=USER_TOKEN,
    )
)  # fmt: skip
ENCODED = base64.b64encode(CREDENTIAL.encode()).decode()
PASTED = (
    CREDENTIAL,
    json.dumps(json.loads(CREDENTIAL), indent=2),
    CREDENTIAL.replace('"', ""),
    ENCODED,
    JOIN_TOKEN,
    f'"{JOIN_TOKEN}"',
    f"SWMKEY-1-{KEY_TEXT}",
    USER_TOKEN,
    f"-----BEGIN PRIVATE KEY-----\n{KEY_TEXT}\n-----END PRIVATE KEY-----",
)
SECRET_PARTS = (KEY_TEXT[:12], KEY_TEXT[-12:], USER_TOKEN[-12:], JOIN_TOKEN[-12:], ENCODED[150:170])


def assert_no_secret(text: str) -> None:
    assert text
    assert [part for part in SECRET_PARTS if part in text] == [], text


@pytest.fixture
def served(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    socket = ServedSocket(tmp_path / "control.sock")
    monkeypatch.setenv("SWARM_SOCKET", socket.path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    yield
    socket.close()


@pytest.mark.parametrize("pasted", PASTED, ids=range(len(PASTED)))
def test_pasted_credential_is_rejected_without_being_printed(
    pasted: str, served: None, capsys: Capture, monkeypatch: pytest.MonkeyPatch
) -> None:
    for arguments in (
        [pasted],
        ["stack", pasted],
        ["-s", pasted, "stack", "ls"],
        ["stack", "ls", pasted],
        ["service", "inspect", pasted],
        ["context", "add", pasted, "ssh://m1"],
        ["context", "add", "prod", f"--credential={pasted}"],
        ["service", "create", "--name", "web", pasted],
    ):
        assert main(arguments) == 2
        assert_no_secret("".join(capsys.readouterr()))
    monkeypatch.setenv("SWARM_SOCKET", pasted)
    assert main(["stack", "ls"]) == 2
    printed = "".join(capsys.readouterr())
    assert "$SWARM_SOCKET: must be a path" in printed
    assert_no_secret(printed)
    with pytest.raises(InvalidArgument) as error:
        Client()
    assert_no_secret(str(error.value))
    assert_no_secret(redact_credentials(f"cannot open {pasted!r} or /tmp/{pasted}"))


def test_every_flag_rejects_pasted_credential(capsys: Capture) -> None:
    async def must_not_run(context: object, flags: object) -> None:
        raise AssertionError(flags)

    for group in list_command_groups():
        for command in group.load_commands():
            parser, harmless = (
                build_command_parser(group, command),
                replace(command, run=must_not_run, needs_node=False),
            )
            for action in parser._actions:
                if action.option_strings and action.nargs != 0:
                    with pytest.raises(UsageError) as error:
                        _parse_and_run_command(
                            parser, harmless, [f"{action.option_strings[-1]}={USER_TOKEN}"], CommandOutput()
                        )
                    CommandOutput().print_error(error.value.message, [error.value.hint])
                    assert_no_secret(capsys.readouterr().err)


def test_ordinary_text_is_not_mistaken_for_credential() -> None:
    for text in ("key=value-of-some-length", f"TOKEN={JOIN_TOKEN}", "keycloak_database_1", '{"type": "something"}'):
        assert not detect_credential_kind(text)
    for text in ("it must start with SWMKEY-1-", "ssh://root@m1:2222/run/control.sock", f"image@sha256:{'ab' * 32}"):
        assert redact_credentials(text) == text
    assert redact_credentials("got smtps://ops:hunter2@mail") == "got smtps://ops:[redacted]@mail"


def test_secret_passed_as_file_name_is_not_printed(served: None, capsys: Capture) -> None:
    for arguments in (["secret", "create", "db", "hunter2"], ["backup", "create", "--passphrase-file", "hunter2", "b"]):
        assert main(arguments) != 0
        assert "hunter2" not in "".join(capsys.readouterr())
    assert main(["secret", "create", "db", "password.txt"]) == 2
    assert "password.txt" in capsys.readouterr().err


@pytest.mark.parametrize("setting", ["join_token_file", "unlock_key_file", "hostname", "log_file", "state_dir"])
def test_supervisor_setting_rejects_pasted_credential(setting: str) -> None:
    with pytest.raises(InvalidArgument, match="but is an unlock key") as error:
        load_node_settings({setting: f"SWMKEY-1-{'A' * 43}"}, None)
    assert "A" * 12 not in str(error.value)


def test_supervisor_usage_error_redacts_credential() -> None:
    command = (sys.executable, "-m", "swarmbus.cli.supervisor", "unlock", f"SWMKEY-1-{KEY_TEXT}")
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert "unknown argument SWMKEY-1-[redacted]" in done.stderr
    assert_no_secret(done.stderr)


class EndlessInput(io.RawIOBase):
    """Standard input that fails the test instead of filling the memory."""

    _size = 0

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: memoryview) -> int:
        self._size += len(buffer)
        assert self._size < 64 << 20, "the read has no limit"
        buffer[:] = bytes(len(buffer))
        return len(buffer)


@pytest.mark.parametrize(
    "command",
    [
        "config create big -",
        "config create big huge",
        "secret create big /dev/zero",
        "resource create --kind kind big huge",
        "context add prod --credential -",
        "alert create ops --to -",
        "stack config -c huge",
        "stack config -c small.yaml --env-file huge",
        "stack plan -c small.yaml site",
        "service create --name web --env-file huge nginx",
        "service create --name web --security-opt seccomp=huge nginx",
        "cluster rotate-ca --ca-cert huge --ca-key huge",
        "backup create --passphrase-file huge out",
        "-s huge service ls",
    ],
)
def test_oversized_input_is_rejected(
    command: str, served: None, capsys: Capture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BufferedReader(EndlessInput())))
    with Path("huge").open("wb") as file:
        file.truncate(100 << 20)
    Path("small.yaml").write_text("services: {web: {image: x}}\nconfigs: {big: {file: huge}}\n")
    assert main(command.split()) in {1, 2}
    error = capsys.readouterr().err
    assert "is larger than" in error or "is longer than" in error, error


def test_backup_verify_rejects_invalid_header_without_reading_whole_file(served: None, capsys: Capture) -> None:
    assert main(["backup", "verify", "/dev/zero"]) == 1
    assert "not a cluster backup" in capsys.readouterr().err


def test_supervisor_rejects_unlock_key_input_that_exceeds_size_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BufferedReader(EndlessInput())))
    with pytest.raises(InvalidArgument, match="is longer than"):
        load_secret_files(load_node_settings({"unlock_key_file": "-"}, None), ("unlock_key_file",))


def test_redaction_keeps_password_placeholder_of_suggested_command() -> None:
    command = "--env 'DSN=postgresql+asyncpg://{user}:{password}@{host}'"
    assert redact_credentials(command) == command
    assert "secret" not in redact_credentials("postgres://app:{password}secret@db")


@pytest.mark.parametrize("placeholder", ["{password}", "$password"])
def test_placeholder_in_suggested_url_is_not_redacted(placeholder: str) -> None:
    url = f"mongodb://app:{placeholder}@127.0.0.1:27017/app"
    assert redact_credentials(url) == url
    assert "hunter2" not in redact_credentials(url.replace("@", "hunter2@"))
