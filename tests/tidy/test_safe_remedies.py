"""Checks that no message tells the user to delete a node's state directory, which contains its volumes."""

import re

from tests.support.paths import ROOT

DELETION = re.compile(r"\b(empty|remove|delete|wipe|clear) (its |the |the node's )?state directory")


def test_no_remedy_deletes_state_directory():
    """The help of ``supervisor leave`` describes that command, which keeps the volumes."""
    source = ROOT / "services"
    found = [str(path.relative_to(source)) for path in source.rglob("*.py") if DELETION.search(path.read_text())]
    assert found == ["cli/supervisor.py"]
