"""The dashboard's files load with any set of features."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from swarmbus.kit.features import load_parts
from swarmbus.web.shell.static_files import collect_static_files, get_static_files
from swarmbus.web.shell.web_part import WebPart
from tests.support.paths import ROOT

PARTS = {part.script.parents[1].name: [part] for part in load_parts(WebPart) if part.script}
REFERENCE = re.compile(r'(?:\bfrom |\bimport[ (]|src=|href=)"(?:\./|/ui/)?([\w./]+\.(?:js|css))"')


@pytest.mark.parametrize("feature", ["core", *PARTS])
def test_files_load_without_other_features(feature: str) -> None:
    files = collect_static_files(PARTS.get(feature, []))
    texts = (file.read_text() if isinstance(file, Path) else file.decode() for file in files.values())
    referenced = {name for text in texts for name in REFERENCE.findall(text)}
    assert referenced <= files.keys()
    assert files.keys() - collect_static_files([]).keys() <= referenced


def test_static_files_of_all_features_are_served() -> None:
    names = {path.name for path in ROOT.glob("services/features/*/static/*")}
    assert {"alerts.js"} < names < get_static_files().keys()


@pytest.mark.parametrize("name", ["dom.js", "main.js"])
def test_feature_cannot_replace_core_file(name: str, tmp_path: Path) -> None:
    (tmp_path / name).touch()
    with pytest.raises(AssertionError, match="name of another dashboard file"):
        collect_static_files([WebPart(create_routes=lambda *_: (), script=tmp_path / name)])
