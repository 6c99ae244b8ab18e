"""Tests how a node downloads an application's files from its local image server, caches them intact, and provides them
to tasks.
"""

from __future__ import annotations

import hashlib
import io
import json
import os
import platform
import resource
import shutil
import subprocess
import sys
import tarfile
import threading
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

import pytest

from swarmbus.addons.images import store as image_store
from swarmbus.addons.images.archive import load_archive
from swarmbus.addons.images.store import BlobStore
from swarmbus.agent.drivers.api import NoSpace, Rejected, Retention, Temporary
from swarmbus.agent.drivers.process.app_cache import LINKED_BYTES_MIN, AppCache, CachedAppDirectories
from swarmbus.agent.drivers.process.unpack_checks import APP_LIMITS, Limits
from swarmbus.agent.taskd.records import User
from swarmbus.features.applications.builders import source_files as sender
from swarmbus.features.applications.builders.app_image import CHUNK_BYTES_MIN, pack_files
from swarmbus.features.applications.builders.packaging import pack_app_files
from swarmbus.features.applications.builders.toolchain import RUNTIME_CHANGES, Toolchain
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.kit.runtime.package_prefix import PLACEHOLDER
from tests.support.components.image_nodes import ImageNode, chunk_boundary_names, served
from tests.support.hosts.small_disk import SmallDisk, is_possible
from tests.support.inputs.source_apps import pack_application, write_files
from tests.support.third_party.python_trees import FOREIGN_ARCH, NATIVE_ARCH, patch_executable

UNPRIVILEGED_USER = User(65534, 65534)
FILES = 20_000


class Images(ImageNode):
    """The image server that a node's drivers use."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory, 9, SystemClock())

    def store_archive(self, archive: io.BytesIO) -> str:
        digest = load_archive(self.store, archive)
        return f"127.0.0.1:{self.for_engine.server_port}/shop-web:1@{digest}"

    def upload(self, make_app_dir: Path, pythons: Mapping[str, Path] | None = None) -> str:
        with pack_application(make_app_dir, pythons=pythons) as program, program.open_archive() as archive:
            return self.store_archive(io.BytesIO(archive.read()))


@pytest.fixture
def images(tmp_path: Path) -> Iterator[Images]:
    made = Images(tmp_path / "images")
    with served(made.for_engine, made.for_nodes):
        yield made


def programs(tmp_path: Path, *used: str, machine: str = NATIVE_ARCH) -> AppCache:
    return AppCache(tmp_path / "programs", lambda: used, machine)


def python(directory: Path, architecture: str, loader: bytes = b"") -> Path:
    """Create a fake interpreter directory with its packages."""
    (directory / "bin").mkdir(parents=True)
    (directory / "bin/python").write_bytes(patch_executable(Path("/bin/true").read_bytes(), architecture, loader))
    return directory


def make_app_dir(tmp_path: Path, **files: str) -> Path:
    for name, content in files.items():
        path = tmp_path / "app" / name.replace("__", "/")
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(content)
    return tmp_path / "app"


def ignore_progress(_: str) -> None:
    """Ignore a progress message."""


def test_each_version_refers_to_its_own_conda_packages(images: Images, tmp_path: Path) -> None:
    cache = programs(tmp_path)
    base = write_files(tmp_path / "base", {"conda/tool": PLACEHOLDER, "conda/version": "0"})
    for version in "12":
        files = {"script": PLACEHOLDER, f"{RUNTIME_CHANGES}/conda/version": version}
        toolchain = Toolchain(summary="", runtimes={NATIVE_ARCH: [base]}, task_env={"CONDA_PREFIX": PLACEHOLDER})
        app = write_files(tmp_path / "app", files)
        with pack_app_files(app, sorted(files), [toolchain], cache=None) as image, image.open_archive() as archive:
            trees = cache.get(images.store_archive(io.BytesIO(archive.read())), ignore_progress)
        for tree, name in ((trees.app, "script"), (trees.python, "conda/tool")):
            assert Path((cache.cached_directory_path(tree) / name).read_text(), "version").read_text() == version


def test_tasks_get_isolated_copies_of_application_files(images: Images, tmp_path: Path) -> None:
    app = make_app_dir(tmp_path, run="one", lib__a="a")
    (app / "run").chmod(0o755)
    (app / "link").symlink_to("lib/a")
    messages: list[str] = []
    cache = programs(tmp_path)
    tree = cache.get(images.upload(app), messages.append).app
    assert messages[0] == "getting shop-web:1", "a negligible size must be omitted"
    for name, user in (("mine", None), ("another's", UNPRIVILEGED_USER)):
        if user is not None and os.geteuid() != 0:
            continue
        work = tmp_path / name
        work.mkdir()
        cache.copy_app_to_task_directory(work, tree, user)
        cache.copy_app_to_task_directory(work, tree, user)
        assert (work / "run").read_text() == "one"
        assert os.access(work / "run", os.X_OK)
        assert os.readlink(work / "link") == "lib/a"
        assert (work / "lib/a").stat().st_uid == (work / "lib").stat().st_uid == (user.uid if user else os.geteuid())
        (work / "lib/a").write_text("changed")
    again = tmp_path / "again"
    again.mkdir()
    cache.copy_app_to_task_directory(again, tree, None)
    assert (again / "lib/a").read_text() == "a"


def test_application_files_copied_for_task_get_fresh_mtime_and_sqlite_files_are_writable(
    images: Images, tmp_path: Path
) -> None:
    app = make_app_dir(tmp_path, page="good")
    (app / "db.sqlite3").write_bytes(b"SQLite format 3\0".ljust(LINKED_BYTES_MIN, b"\0"))
    (app / "video").write_bytes(bytes(LINKED_BYTES_MIN))
    cache = programs(tmp_path)
    tree = cache.get(images.upload(app), lambda _: None).app
    for each in cache.cached_directory_path(tree).iterdir():
        os.utime(each, (1, 1))
    user = User(65534, 65534, ()) if os.geteuid() == 0 else None
    (work := tmp_path / "work").mkdir()
    cache.copy_app_to_task_directory(work, tree, user)
    assert all(each.stat().st_mtime > 1 for each in work.iterdir())
    assert (work / "db.sqlite3").stat().st_uid == (user.uid if user else os.geteuid())
    assert (work / "video").stat().st_uid == os.geteuid(), "a task must not be able to modify a shared file"


def test_application_image_provides_environment_path_and_non_python_runtime(images: Images, tmp_path: Path) -> None:
    app = make_app_dir(tmp_path, run="one")
    (tmp_path / "runtime/bin").mkdir(parents=True)
    (tmp_path / "runtime/bin/tool").write_text("tool")
    runtimes = {platform.machine(): [tmp_path / "runtime"]}
    with (
        pack_files(app, ["run"], runtimes, env={"A": "1"}, path=["bin"], cache=None) as image,
        image.open_archive() as archive,
    ):
        name = images.store_archive(io.BytesIO(archive.read()))
    cache = programs(tmp_path)
    found = cache.get(name, lambda _: None)
    assert (found.env, found.path) == ((("A", "1"),), ("bin",))
    assert (cache.cached_directory_path(found.python) / "bin/tool").read_text() == "tool"


def test_application_is_downloaded_once_for_concurrent_tasks(images: Images, tmp_path: Path) -> None:
    name, messages = images.upload(make_app_dir(tmp_path, run="one")), list[str]()
    cache = programs(tmp_path)
    threads = [threading.Thread(target=cache.get, args=(name, messages.append)) for _ in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert len(messages) == 1


def test_applications_with_shared_layers_download_concurrently(images: Images, tmp_path: Path) -> None:
    app = make_app_dir(tmp_path, zzz="one")
    (app / chunk_boundary_names(1)[0]).write_bytes(bytes(CHUNK_BYTES_MIN))
    first = images.upload(app)
    (app / "zzz").write_text("two")
    second, cache = images.upload(app), programs(tmp_path)
    trees: list[CachedAppDirectories] = []

    def get_the_other(_: str) -> None:
        if not trees:
            trees.append(CachedAppDirectories(""))
            trees.append(cache.get(second, ignore_progress))

    trees.append(cache.get(first, get_the_other))
    assert [(cache.cached_directory_path(each.app) / "zzz").read_text() for each in trees[1:]] == ["two", "one"]
    assert len(list((tmp_path / "programs/pieces").iterdir())) == 3


@pytest.mark.skipif(not is_possible(), reason="mounting a small disk needs root")
def test_download_leaves_no_files_when_disk_fills_up(images: Images, tmp_path: Path) -> None:
    app = make_app_dir(tmp_path, run="one")
    for number in range(8):
        (app / f"data{number}").write_bytes(bytes([number]) * 400_000)
    name = images.upload(app)
    with SmallDisk(tmp_path / "programs", 10 << 20) as disk:
        cache = programs(tmp_path)
        with pytest.raises(NoSpace, match=r"cannot store shop-web:1 in .*: No space left on device"):
            cache.get(name, lambda _: disk.fill())
        assert not list((tmp_path / "programs/pieces").iterdir())
        disk.spare()
        assert (cache.cached_directory_path(cache.get(name, ignore_progress).app) / "run").read_text() == "one"


def test_application_is_intact_after_download_is_killed_at_any_point(images: Images, tmp_path: Path) -> None:
    name = images.upload(make_app_dir(tmp_path, run="one", lib__a="a"))
    command = (sys.executable, "-m", "tests.support.components.interrupted_download", name, str(tmp_path / "programs"))
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert int(done.stdout) > 10, "the download must be killed at more than 10 points"


def test_cached_application_starts_without_image_server(images: Images, tmp_path: Path) -> None:
    name, cache = images.upload(make_app_dir(tmp_path, run="one")), programs(tmp_path)
    trees = cache.get(name, ignore_progress)
    gone = name.replace(f":{images.for_engine.server_port}/", ":9/")
    assert cache.get(gone, ignore_progress) == trees
    shutil.rmtree(cache.cached_directory_path(trees.app))
    with pytest.raises(Temporary):
        cache.get(gone, ignore_progress)


def test_node_gets_python_for_its_architecture(images: Images, tmp_path: Path) -> None:
    app = make_app_dir(tmp_path, run="one")
    pythons = {each: python(tmp_path / each, each, b"/bin/sh") for each in (NATIVE_ARCH, FOREIGN_ARCH)}
    name = images.upload(app, pythons)
    trees = {
        each: programs(tmp_path / f"node-{each}", machine=machine).get(name, ignore_progress)
        for each, machine in (
            (NATIVE_ARCH, NATIVE_ARCH),
            (FOREIGN_ARCH, {"aarch64": "arm64", "x86_64": "AMD64"}[FOREIGN_ARCH]),
        )
    }
    assert trees[NATIVE_ARCH].app == trees[FOREIGN_ARCH].app, (
        "the application files must be the same for both architectures"
    )
    for each, tree in trees.items():
        cache = programs(tmp_path / f"node-{each}").cached_directory_path(tree.python)
        assert (cache / "bin/python").read_bytes() == (pythons[each] / "bin/python").read_bytes()
        assert len(list((tmp_path / f"node-{each}/programs/pieces").iterdir())) == 2, (
            "a node must not download other architectures' chunks"
        )
    with pytest.raises(
        Rejected, match=f"shop-web:1 is built for {NATIVE_ARCH} and {FOREIGN_ARCH}, and this node has riscv64"
    ):
        programs(tmp_path / "other", machine="riscv64").get(name, ignore_progress)
    assert not (tmp_path / "other").exists(), "the failure must occur before any download"


def test_incompatible_python_is_rejected_with_reason(images: Images, tmp_path: Path) -> None:
    app = make_app_dir(tmp_path, run="one")
    for architecture, loader, why in (
        (FOREIGN_ARCH, b"", f"is built for {FOREIGN_ARCH}, and this node has {NATIVE_ARCH}"),
        (NATIVE_ARCH, b"/lib/ld-musl-any.so.1", "is built for musl, and this node has glibc"),
        (NATIVE_ARCH, b"/lib/no-such-file.so", "is built for glibc, and /lib/no-such-file.so is not on this node"),
    ):
        made = python(tmp_path / f"{architecture}{len(loader)}", architecture, loader)
        name = images.upload(app, {architecture: made})
        for _ in range(2):
            with pytest.raises(Rejected, match=why):
                programs(tmp_path).get(name, ignore_progress)


def test_application_cache_rebuilds_partial_entries_and_removes_unused_ones(images: Images, tmp_path: Path) -> None:
    app = make_app_dir(tmp_path, run="one")
    cache = programs(tmp_path)
    (tmp_path / "programs/pieces/.half-1").mkdir(parents=True)
    (tmp_path / "programs/pieces" / ("0" * 64)).mkdir()
    old = cache.get(images.upload(app), ignore_progress).app
    assert {path.name for path in (tmp_path / "programs/trees").iterdir()} == {old, f"{old}.json"}
    (app / "run").write_text("two")
    new = cache.get(images.upload(app), ignore_progress).app
    programs(tmp_path, new).free(Retention(is_known=True))
    assert {path.name for path in (tmp_path / "programs/trees").iterdir()} == {new, f"{new}.json"}
    assert len(list((tmp_path / "programs/pieces").iterdir())) == 1


def test_directory_removal_is_atomic_even_when_process_is_killed(tmp_path: Path) -> None:
    tree = tmp_path / "tree"
    tree.mkdir()
    for number in range(FILES):
        (tree / str(number)).touch()
    removing = "import sys, pathlib; from swarmbus.kit.runtime.files import remove_atomically as r; r(pathlib.Path(sys.argv[1]))"
    with subprocess.Popen((sys.executable, "-c", removing, str(tree))) as process:
        while process.poll() is None and tree.exists() and len(os.listdir(tree)) == FILES:
            pass
        process.kill()
    assert not tree.exists()


def test_failed_write_leaves_no_partial_layers(images: Images, tmp_path: Path) -> None:
    name = images.upload(make_app_dir(tmp_path, run="one"))
    cache = programs(tmp_path)
    before, most = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (4096, most))
    try:
        with pytest.raises(Rejected, match="programs: File too large"):
            cache.get(name, ignore_progress)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (before, most))
    assert not list((tmp_path / "programs/pieces").iterdir())


def test_full_image_store_reports_insufficient_disk_space(
    images: Images, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    name = images.upload(make_app_dir(tmp_path, run="one"))
    digest = name.partition("@")[2]
    other = ImageNode(tmp_path / "other", images.for_nodes.server_port, SystemClock())
    monkeypatch.setattr(image_store, "RESERVED_SHARE", 1.0)
    monkeypatch.setattr(image_store, "RESERVED_BYTES_MAX", 1 << 60)
    with served(other.for_engine, other.for_nodes):
        elsewhere = f"127.0.0.1:{other.for_engine.server_port}/shop-web:1@{digest}"
        with pytest.raises(
            NoSpace, match="not enough disk space on this node for shop-web:1: no room for 1 MB more on"
        ):
            programs(tmp_path).get(elsewhere, ignore_progress)


@pytest.mark.skipif(not is_possible(), reason="mounting a small disk needs root")
def test_download_does_not_start_when_application_exceeds_free_space(images: Images, tmp_path: Path) -> None:
    (make_app_dir(tmp_path, run="one") / "data").write_bytes(bytes(2_000_000))
    name = images.upload(tmp_path / "app")
    with SmallDisk(tmp_path / "programs", 1 << 20):
        with pytest.raises(NoSpace, match=r"it needs 2 MB in .*programs, but only 1 MB are free"):
            programs(tmp_path).get(name, ignore_progress)
        assert not list((tmp_path / "programs/pieces").iterdir())


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_image_store_created_by_root_is_owned_by_node_user(tmp_path: Path) -> None:
    os.chown(tmp_path, UNPRIVILEGED_USER.uid, UNPRIVILEGED_USER.gid)
    BlobStore(tmp_path / "volumes/images").open()
    assert {each.stat().st_uid for each in tmp_path.rglob("*")} == {UNPRIVILEGED_USER.uid}


def archive(description: object, members: Mapping[str, tarfile.TarInfo]) -> io.BytesIO:
    """Return a single-layer image with these members."""
    layer = io.BytesIO()
    with tarfile.open(fileobj=layer, mode="w") as packed:
        for member in members.values():
            packed.addfile(member, io.BytesIO(bytes(member.size)))
    return image(description, [layer.getvalue()])


def image(description: object, layers: Sequence[bytes]) -> io.BytesIO:
    """Return an image with these layers. The first is named ``layer.tar``."""
    out, names = io.BytesIO(), [f"layer{number or ''}.tar" for number in range(len(layers))]
    files = {**dict(zip(names, layers, strict=True)), "config.json": json.dumps(description).encode()}
    files["manifest.json"] = json.dumps([{"Config": "config.json", "Layers": names}]).encode()
    with tarfile.open(fileobj=out, mode="w") as packed:
        for name, data in files.items():
            member = tarfile.TarInfo(name)
            member.size = len(data)
            packed.addfile(member, io.BytesIO(data))
    out.seek(0)
    return out


def member(name: str, kind: bytes = tarfile.REGTYPE, link: str = "") -> tarfile.TarInfo:
    made = tarfile.TarInfo(name)
    made.type, made.linkname = kind, link
    return made


@pytest.mark.parametrize(
    "members",
    [
        [member("../out")],
        [member("/out")],
        [member("a", tarfile.SYMTYPE, "/etc")],
        [member("a", tarfile.SYMTYPE, "../..")],
        [member("a", tarfile.SYMTYPE, "."), member("a/b")],
        [member("a", tarfile.CHRTYPE)],
        [member("a", tarfile.LNKTYPE, "b")],
    ],
    ids=lambda members: " ".join(f"{each.name}:{each.linkname}" for each in members),
)
def test_archive_members_cannot_escape_application_directory(
    images: Images, tmp_path: Path, members: list[tarfile.TarInfo]
) -> None:
    made = archive({}, {str(number): each for number, each in enumerate(members)})
    with tarfile.open(fileobj=made) as opened:
        file = opened.extractfile("layer.tar")
        assert file is not None
        layer = f"sha256:{hashlib.sha256(file.read()).hexdigest()}"
    name = images.store_archive(
        archive({"program": {"app": [layer]}}, {str(number): each for number, each in enumerate(members)})
    )
    with pytest.raises(Rejected, match="application"):
        programs(tmp_path).get(name, ignore_progress)
    assert not list((tmp_path / "programs/trees").glob("[!.]*"))
    assert not (tmp_path / "out").exists()


def test_layer_cannot_write_through_link_from_another_layer(images: Images, tmp_path: Path) -> None:
    """Each link's target looks internal, but following both leaves the directory."""
    up = member("a/b/c/up", tarfile.SYMTYPE, "../../..")
    link = member("link", tarfile.SYMTYPE, "a/b/c/up/../../out")
    (tmp_path / "programs/out").mkdir(parents=True)
    layers = []
    for members in ([up, link], [member("link/file")]):
        made = archive({}, {str(number): each for number, each in enumerate(members)})
        with tarfile.open(fileobj=made) as opened:
            file = opened.extractfile("layer.tar")
            assert file is not None
            layers.append(file.read())
    name = images.store_archive(
        image({"program": {"app": [f"sha256:{hashlib.sha256(each).hexdigest()}" for each in layers]}}, layers)
    )
    with pytest.raises(Rejected, match="has a directory below a symbolic link: link"):
        programs(tmp_path).get(name, ignore_progress)
    assert not list((tmp_path / "programs/out").iterdir())


def upload_layers(images: Images, *layer_members: list[tarfile.TarInfo]) -> str:
    """Upload an application with these layers, bypassing the sender's checks. Files consist of zeros."""
    layers = []
    for members in layer_members:
        layer = io.BytesIO()
        with tarfile.open(fileobj=layer, mode="w") as opened:
            for each in members:
                opened.addfile(each, io.BytesIO(bytes(each.size)))
        layers.append(layer.getvalue())
    digests = [f"sha256:{hashlib.sha256(each).hexdigest()}" for each in layers]
    return images.store_archive(image({"program": {"app": digests}}, layers))


@pytest.mark.parametrize("target", ["a/up/..", "a/up/../out", "a/up/a/up/../../trees"])
def test_chained_symlinks_cannot_point_outside_application_directory(
    images: Images, tmp_path: Path, target: str
) -> None:
    name = upload_layers(images, [member("link", tarfile.SYMTYPE, target)], [member("a/up", tarfile.SYMTYPE, "..")])
    with pytest.raises(Rejected, match="link 'link' points outside"):
        programs(tmp_path).get(name, ignore_progress)
    assert not list((tmp_path / "programs/trees").iterdir())


def test_links_inside_application_may_be_chained_dangling_or_circular(images: Images, tmp_path: Path) -> None:
    links = {"a/up": "..", "chained": "a/up/a/../file", "dangling": "missing", "loop": "loop"}
    name = upload_layers(images, [member("file"), *(member(path, tarfile.SYMTYPE, to) for path, to in links.items())])
    cache = programs(tmp_path)
    assert (cache.cached_directory_path(cache.get(name, ignore_progress).app) / "chained").is_file()


@pytest.mark.parametrize("is_cached", [False, True])
@pytest.mark.parametrize(("limits", "reason"), [(Limits(1500, 9), "1500 bytes"), (Limits(9000, 1), "1 files")])
def test_application_size_limits_apply_to_total_of_all_layers(
    images: Images, tmp_path: Path, limits: Limits, reason: str, is_cached: bool
) -> None:
    first, second = member("first"), member("second")
    first.size = second.size = 1000
    cache = AppCache(tmp_path / "programs", tuple, NATIVE_ARCH, (limits, limits))
    if is_cached:
        cache.get(upload_layers(images, [first]), ignore_progress)
    with pytest.raises(Rejected, match=f"has more than {reason}"):
        cache.get(upload_layers(images, [first], [second]), ignore_progress)
    assert len(list((tmp_path / "programs/pieces").iterdir())) == int(is_cached)


def test_deeply_nested_application_is_rejected(images: Images, tmp_path: Path) -> None:
    with pytest.raises(Rejected, match="nested more than"):
        programs(tmp_path).get(upload_layers(images, [member("a/" * 300 + "file")]), ignore_progress)


def test_application_size_limits_on_node_match_limits_of_uploader() -> None:
    assert APP_LIMITS == (sender.BYTES_MAX, sender.FILES_MAX)


def test_application_download_fails_for_container_image_or_unreachable_image_server(
    images: Images, tmp_path: Path
) -> None:
    with pytest.raises(Rejected, match="is a container image"):
        programs(tmp_path).get(images.store_archive(archive({"os": "linux"}, {"a": member("a")})), ignore_progress)
    name = images.upload(make_app_dir(tmp_path, run="one"))
    port = images.for_engine.server_port
    with pytest.raises(Temporary, match="the images service is not responding"):
        programs(tmp_path).get(name.replace(f":{port}/", ":9/"), ignore_progress)


def test_link_resolution_has_one_budget_for_whole_application(images: Images, tmp_path: Path) -> None:
    chain = [member(f"l{number}", tarfile.SYMTYPE, f"l{number + 1}" + "/a" * 200) for number in range(39)]
    with pytest.raises(Rejected, match="links are too complex"):
        programs(tmp_path).get(upload_layers(images, chain), ignore_progress)
