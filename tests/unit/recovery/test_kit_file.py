"""A recovery kit survives a password manager, detects damage, and never replaces another file."""

from __future__ import annotations

import json
import quopri
import textwrap
from collections.abc import Callable
from pathlib import Path

import pytest
from msgspec.structs import replace

from swarmbus.features.recovery.kit_file import KIT_BYTES_MAX, Kit, format_kit, parse_kit, read_kit, write_kit
from swarmbus.features.recovery.records import derive_data_key
from swarmbus.kit.errors import InvalidArgument

KIT = Kit(to="sftp://bob@nas/backups", master_key="sample", credentials={"SSH_KEY": "one\ntwo\n"})
VERSION_1 = """\
SWARMBUS RECOVERY KIT 1:
eyJ0byI6InNmdHA6Ly9ib2JAbmFzL2JhY2t1cHMiLCJtYXN0ZXJfa2V5Ijoic2Ft
cGxlIiwiY3JlZGVudGlhbHMiOnsiU1NIX0tFWSI6Im9uZVxudHdvXG4ifX3VoH0p
A7nQnQ==
:END
"""
"""Users have kits like this one, so never change it."""


def test_version_1_kit_gives_same_keys() -> None:
    kit = parse_kit(VERSION_1, name="the text")
    assert (kit, kit.key_id) == (KIT, "20e87d4e4539fc1b")
    assert derive_data_key(kit.master_key) == "20dd0f47535aeed15a8f6f1959ec644fb79bb9f901b5164d6309fe731ae7a6a7"
    assert "sample" not in repr(kit)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize(
    "reformat",
    [
        lambda text: text.replace("\n", "\r\n"),
        lambda text: text.replace("\n", ""),
        "\u00a0\u200b\n".join,
        lambda text: f"Title: shop\n{text}{text}Saved: today",
        lambda text: textwrap.indent(textwrap.fill(text, 30), "> > "),
        lambda text: r"{\rtf1\ansi{\fonttbl\f0 Menlo;}\f0 " + text.replace("\n", "\\par\n") + "}",
        lambda text: "".join(f"{number}{line}\n" for number, line in enumerate(text.splitlines())),
        lambda text: quopri.encodestring(text.replace("\n", '</p><p class="a">').encode()).decode(),
        lambda text: json.dumps({"notes": text}).replace("/", r"\/").replace(" ", "&nbsp;"),
    ],
)
def test_kit_is_read_after_reformatting(reformat: Callable[[str], str], encoding: str, tmp_path: Path) -> None:
    (tmp_path / "kit").write_bytes(reformat(format_kit(KIT)).encode(encoding))
    assert read_kit(tmp_path / "kit") == KIT


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "not a recovery kit"),
        (VERSION_1[:-20], "damaged"),
        (VERSION_1.replace("eyJ0byI6InNm", "eyJ0byI6InNn"), "damaged"),
        (VERSION_1.replace("eyJ", "éyJ"), "damaged"),
        (VERSION_1.replace("KIT 1", "KIT 2"), "upgrade swarmctl"),
        (VERSION_1 + format_kit(replace(KIT, master_key="other")), "more than one"),
        (VERSION_1 + VERSION_1.replace("cGxl", "cGxm"), "more than one"),
        (VERSION_1 + " " * KIT_BYTES_MAX, "larger than"),
    ],
    ids=["empty", "truncated", "changed", "not-ascii", "newer", "two", "one-damaged", "large"],
)
def test_invalid_kit_is_rejected(text: str, message: str, tmp_path: Path) -> None:
    (tmp_path / "kit").write_bytes(text.encode())
    with pytest.raises(InvalidArgument, match=message):
        read_kit(tmp_path / "kit")


def test_kit_replaces_only_kit_with_same_key(tmp_path: Path) -> None:
    path, notes, link = tmp_path / "kit", tmp_path / "notes", tmp_path / "link"
    for kit in (replace(KIT, credentials={}), KIT):
        write_kit(path, kit)
        assert (read_kit(path), path.stat().st_mode & 0o777) == (kit, 0o600)
        path.chmod(0o644)
    notes.write_text("notes")
    link.symlink_to(tmp_path / "missing")
    for target in (path, notes, link, tmp_path, tmp_path / "missing" / "kit"):
        with pytest.raises(InvalidArgument, match="--kit"):
            write_kit(target, replace(KIT, master_key="other"))
    assert (read_kit(path), notes.read_text(), set(tmp_path.iterdir())) == (KIT, "notes", {path, notes, link})
