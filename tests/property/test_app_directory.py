"""Writes, releases, conflicts, and kills change an application's directory as they change a simple model."""

from __future__ import annotations

import os
import random
import shutil
from contextlib import suppress
from itertools import count
from pathlib import Path

import pytest

from swarmbus.agent.core.app_files import PathRules
from swarmbus.agent.shell.app_directories.directory import AppDirectory
from tests.support.seeds import SEED

PATHS = ("a", "b.py", "media", "media/logo", "media/new/photo", "lib/x", "lib/x/y", "caf\udce9")
RULES = PathRules()
Tree = dict[str, str]


class Killed(BaseException):
    pass


def overlaps(one: str, other: str) -> bool:
    return f"{one}/".startswith(f"{other}/") or f"{other}/".startswith(f"{one}/")


def release(tree: Tree, old: Tree, new: Tree) -> tuple[Tree, bool]:
    """The model. Return the next tree, and whether the application's files are in the way of a changed file."""
    result = {path: text for path, text in tree.items() if text != old.get(path) or text == new.get(path)}
    changed = [path for path in new if new[path] not in {old.get(path), result.get(path)}]
    free = [path for path in changed if not any(overlaps(path, other) for other in result)]
    # A file in the place of a directory is also in the way if the release only removes something from that directory.
    directories = {path.partition("/")[0] for path in new if "/" in path} & result.keys()
    is_blocked = any(overlaps(path, each) for path in old.keys() - new.keys() for each in directories)
    return result | {path: new[path] for path in free}, free != changed or is_blocked


def read_tree(top: Path) -> Tree:
    return {str(each.relative_to(top)): each.read_text() for each in top.rglob("*") if each.is_file()}


def write_file(top: Path, path: str, text: str) -> None:
    if (top / path).is_dir():
        shutil.rmtree(top / path)
    (top / path).parent.mkdir(parents=True, exist_ok=True)
    (top / path).write_text(text)


class Node:
    def __init__(self, path: Path) -> None:
        self.directory = AppDirectory(path / "volumes/shop_persistent-files")
        self.directory.create()
        self.directory.set_main(self.upload({}))
        self.top = self.directory.main.path / "app"

    def upload(self, files: Tree):
        (top := (temporary := self.directory.create_temporary()) / "app").mkdir()
        for path, text in files.items():
            write_file(top, path, text)
        return self.directory.add_checkout(temporary, repr(files))

    def has_conflicts(self, files: Tree) -> bool:
        plan = self.directory.main.plan((new := self.upload(files)).index, RULES)
        self.directory.remove_checkout(new)
        return bool(plan.conflicts)

    def switch(self, files: Tree, writes_before_kill: int = -1) -> None:
        new, calls = self.upload(files), count()
        with suppress(Killed), pytest.MonkeyPatch.context() as patch:
            for name in ("rename", "replace", "unlink", "rmdir", "mkdir"):

                def write(*args, call=getattr(os, name), **keywords):
                    if 0 <= writes_before_kill <= next(calls):
                        raise Killed
                    return call(*args, **keywords)

                patch.setattr(os, name, write)
            self.directory.switch_main(new, self.directory.main.plan(new.index, RULES))
        self.directory = AppDirectory(self.directory.path)
        self.directory.load()


def test_directory_matches_model(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("swarmbus.agent.shell.app_directories.checkout.sync_file_system", lambda _: None)
    rng = random.Random(SEED)
    node, tree, shipped = Node(tmp_path), Tree(), Tree()
    for step in range(600):
        path, action = rng.choice(PATHS), rng.choice(("write", "delete", "delete", "release", "kill"))
        if action == "write" and not any(overlaps(path, other) for other in tree.keys() - {path}):
            write_file(node.top, path, tree.setdefault(path, "") + f"{step},")
            tree[path] += f"{step},"
        elif action == "delete" and tree.pop(path, None):
            (node.top / path).unlink()
        elif action in {"release", "kill"}:
            new = Tree()
            for each in rng.sample(PATHS, 4):
                if not any(overlaps(each, other) for other in new):
                    new[each] = rng.choice((shipped.get(each), None)) or f"version {step}"
            expected, has_conflicts = release(tree, shipped, new)
            assert node.has_conflicts(new) == has_conflicts, (step, tree, shipped, new)
            if not has_conflicts:
                node.switch(new, rng.randrange(16) if action == "kill" else -1)
                main = node.directory.main
                if main.index.version == repr(new):
                    if not main.is_settled:
                        target = rng.choice((shipped, new))
                        node.switch(target)
                        expected, new = release(expected, new, target)[0], target
                    tree, shipped = expected, new
        assert read_tree(node.top) == tree, (step, action)
        written = {path for path, text in tree.items() if text != shipped.get(path)}
        assert {each.removeprefix("app/") for each in node.directory.main.iter_written(RULES)} == written, step
