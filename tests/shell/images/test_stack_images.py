"""Tests that each stack's images are separate and limited: on the leader, in the store, and in a node's cache."""

from __future__ import annotations

import hashlib
import io
import json
import os
import tarfile
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from swarmbus.addons.images.archive import load_archive
from swarmbus.addons.images.server import ImageServer, StackRepositories
from swarmbus.addons.images.stack_commands import apply_operation
from swarmbus.addons.images.stack_store import StackBlobStore
from swarmbus.addons.images.store import STACK_BLOB_BYTES_MIN, BlobStore, StoreFull
from swarmbus.agent.drivers.api import Rejected
from swarmbus.agent.drivers.process.app_cache import AppCache
from swarmbus.agent.drivers.process.unpack_checks import Limits
from swarmbus.dispatcher.core.permissions.images import authorize_store_command
from swarmbus.kit.errors import InvalidArgument, NotFound
from swarmbus.kit.messages import images
from swarmbus.kit.messages.exec import OPEN, OpenExec, ReadFiles, RunCommand
from swarmbus.kit.model.objects import Network, Service
from swarmbus.kit.model.security.users import User, UserRole
from swarmbus.kit.model.specs import (
    Annotations,
    ContainerSpec,
    DriverConfig,
    EndpointSpec,
    NetworkAttachmentConfig,
    NetworkSpec,
    PortConfig,
    ServiceSpec,
    TaskSpec,
)
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.syntax.image_names import (
    SERVE_IMAGES,
    STACK_IMAGES_PORT,
    decode_stack_name,
    encode_stack_name,
)
from swarmbus.kit.model.workloads.stack_image_store import STORE_COMMAND, StoreOperation, build_stack_store_spec
from swarmbus.kit.model.workloads.store_addresses import FORMER_PORTS
from swarmbus.kit.model.workloads.system_tasks import classify_system_task
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.operations.images.push import build_image_store_spec
from tests.shell.permissions.test_system_objects import create, denial, named, update
from tests.support.components.image_nodes import served

OPERATOR = User(name="otto", role=UserRole.OPERATOR, public_key=b"o" * 32, ends_at=2e9)
CI = replace(OPERATOR, name="ci", stacks=("pr-*", "site"))
DIGEST = f"sha256:{'ab' * 32}"
STORE = Service(id="store", spec=build_stack_store_spec())
CLUSTER_STORE = Service(id="cluster", spec=FORMER_PORTS.write(build_image_store_spec(), (14250,)))
OWN_APP = f"stacks.swarmbus.internal/site/site-web:1@{DIGEST}"


# -- permissions


def service(image: str, name: str = "site_app", labels: dict[str, str] | None = None, **fields: Any) -> Service:
    task = TaskSpec(
        driver="process" if "command" in fields else "docker", container=ContainerSpec(image=image, **fields)
    )
    annotations = Annotations(name=name, labels={STACK_LABEL: name.partition("_")[0], **(labels or {})})
    return Service(id=name, spec=ServiceSpec(annotations=annotations, task=task))


def confined(image: str = OWN_APP, **fields: Any) -> Service:
    return service(image, **{"command": ("./run",), "isolation": "confined", **fields})


def store_command(*args: str, task: str = "store", **fields: Any) -> tuple[Any, OpenExec]:
    return OPEN, OpenExec(task_id=task, act=RunCommand(argv=(*STORE_COMMAND, *args), **fields))


def test_operator_can_upload_images_only_to_own_stacks() -> None:
    assert not denial(store_command("take", "site"), STORE, user=CI)
    assert not denial(store_command("held", "shop", DIGEST), STORE, user=OPERATOR)
    assert "only to the images of pr-*, site" in denial(store_command("held", "shop", DIGEST), STORE, user=CI)
    assert "read-only" in denial(store_command("take", "site"), STORE, user=replace(CI, role=UserRole.VIEWER))


def test_operator_can_copy_images_only_between_own_stacks() -> None:
    assert not denial(store_command("copy", "pr-7", OWN_APP), STORE, user=CI)
    for stack, image in ("shop", OWN_APP), ("site", f"127.0.0.1:4252/shop/web:1@{DIGEST}"):
        assert "only to the images of" in denial(store_command("copy", stack, image), STORE, user=CI)
    assert "only admins" in denial(store_command("copy", "site", f"127.0.0.1:4250/web:1@{DIGEST}"), STORE, user=CI)


@pytest.mark.parametrize(
    "args",
    [
        ("take", "../images"),
        ("take", "--help"),
        ("manifest", "site", "../shop/" + DIGEST),
        ("remove", "site", DIGEST),
        ("take", "site", "--shared-with=*"),
        (),
    ],
)
def test_image_store_command_with_invalid_arguments_is_rejected(args: tuple[str, ...]) -> None:
    with pytest.raises(InvalidArgument):
        denial(store_command(*args), STORE, user=OPERATOR)


def test_image_store_command_ignores_environment_directory_and_user_set_by_caller() -> None:
    _, request = store_command("take", "pr-7", env=("LD_PRELOAD=x",), dir="/", user="0", terminal=True)
    wanted = RunCommand(argv=(*STORE_COMMAND, "take", "pr-7", "--shared-with=pr-*"), input=True)
    assert authorize_store_command(CI, request.act) == wanted


@pytest.mark.parametrize("user", [CI, OPERATOR], ids=["scoped", "unscoped"])
def test_operator_can_exec_only_image_store_commands_and_only_in_stack_image_store(user: User) -> None:
    imitation = confined(command=STORE.spec.task.container.command)
    for other in (CLUSTER_STORE, service("nginx", "shop_web"), imitation):
        with pytest.raises(NotFound, match="has no such task"):
            denial(store_command("take", "site", task=other.id), other, user=user)
    for act in (RunCommand(argv=("swarmctl", "image", "take")), ReadFiles(path="/")):
        assert "host access" in denial((OPEN, OpenExec(task_id="store", act=act)), STORE, user=OPERATOR)


@pytest.mark.parametrize(
    "image",
    [
        f"127.0.0.1:4252/shop/web:1@{DIGEST}",
        f"127.0.0.1:4252/site/../shop/web:1@{DIGEST}",
        f"127.0.0.1:4252/site_x/web:1@{DIGEST}",
        f"stacks.swarmbus.internal/shop/web:1@{DIGEST}",
        f"stacks.swarmbus.internal/site/../shop/web:1@{DIGEST}",
        f"images.swarmbus.internal/site/web:1@{DIGEST}",
        f"127.0.0.1:14250/site/web:1@{DIGEST}",
        f"127.0.0.1:4250/site/web:1@{DIGEST}",
        f"localhost:4252/shop/web@{DIGEST}",
        f"node.example.org:04251/web@{DIGEST}",
        f"127.0.0.2:20001/shop/web@{DIGEST}",
        DIGEST,
        "a",
        "sha256:ab",
    ],
)
def test_scoped_operator_cannot_use_image_outside_stacks(image: str) -> None:
    for write in (create(service(image)), (images.RESOLVE, images.ResolveImage(image=image))):
        with pytest.raises(InvalidArgument, match=r"is not an image of your stacks|could be the ID"):
            denial(write, CLUSTER_STORE, user=CI)


def test_scoped_operator_can_use_external_images_own_images_and_images_granted_by_admin() -> None:
    granted = f"127.0.0.1:4250/web:1@{DIGEST}"
    for image in ("nginx", "db:latest", "10.0.0.1:5000/web", OWN_APP, OWN_APP.replace("/site/", "/pr-7/"), granted):
        assert not denial(create(service(image)), service(granted, "site_old"), user=CI)


def test_fake_driver_service_cannot_be_used_to_gain_access_to_image_of_another_stack() -> None:
    foreign = f"127.0.0.1:4252/shop/web:1@{DIGEST}"
    fake = service(foreign, "site_fake")
    fake = replace(fake, spec=replace(fake.spec, task=replace(fake.spec.task, driver="fake")))
    assert not denial(create(fake), user=CI)
    with pytest.raises(InvalidArgument, match="is not an image of your stacks"):
        denial(create(service(foreign)), fake, user=CI)


@pytest.mark.parametrize("user", [CI, OPERATOR], ids=["scoped", "unscoped"])
def test_confined_process_cannot_use_image_just_because_container_in_its_stack_does(user: User) -> None:
    external = f"127.0.0.1:5000/web:1@{DIGEST}"
    other = service(external, "site_old")
    assert "is not an application in one of" in denial(create(confined(external)), other, user=user)


@pytest.mark.parametrize("user", [CI, OPERATOR], ids=["scoped", "unscoped"])
@pytest.mark.parametrize("current", ["second first", None], ids=["previous release", "this release"])
def test_operator_can_roll_back_to_spec_with_version_labels(user: User, current: str | None) -> None:
    network = Network(id="n1", spec=NetworkSpec(annotations=named("site_net"), driver=DriverConfig(name="overlay")))

    def build_spec(versions: str | None, command: str = "./run") -> ServiceSpec:
        spec = confined(command=(command,), labels=versions and {"swarmbus.versions": versions}).spec
        return replace(spec, task=replace(spec.task, networks=(NetworkAttachmentConfig(target=network.id),)))

    app = Service(id="id-site_app", spec=build_spec(current, "./new"), previous_spec=build_spec("first"))
    assert not denial(update("site_app", rollback=True), app, network, user=user)
    assert not denial(update("site_app", spec=app.previous_spec), app, network, user=user)
    assert "upgrade swarmctl" in denial(update("site_app", spec=build_spec("other")), app, network, user=user)


@pytest.mark.parametrize("user", [CI, OPERATOR], ids=["scoped", "unscoped"])
def test_operator_can_apply_step_of_previous_release_that_lists_own_images(user: User) -> None:
    network = Network(id="n1", spec=NetworkSpec(annotations=named("site_net"), driver=DriverConfig(name="overlay")))
    first, second, third = (OWN_APP.replace(":1@", f":{tag}@") for tag in "123")

    def build_spec(image: str, *versions: str, driver: str = "process") -> ServiceSpec:
        labels = {"swarmbus.versions": " ".join(versions), "swarmbus.platforms": image} if versions else {}
        spec = confined(image, labels=labels).spec
        networks = (NetworkAttachmentConfig(target=network.id),)
        return replace(spec, task=replace(spec.task, driver=driver, networks=networks))

    def find_denial(old: ServiceSpec, new: ServiceSpec) -> str:
        return denial(update("site_app", spec=new), Service(id="id-site_app", spec=old), network, user=user)

    assert not find_denial(build_spec(first), build_spec(second, second, first))
    assert not find_denial(build_spec(second, second, first), build_spec(third, third, second, first))
    assert "upgrade swarmctl" in find_denial(build_spec(second), build_spec(third, third, second, first))
    # The image of the fake driver is never checked.
    assert "upgrade swarmctl" in find_denial(build_spec(first, driver="fake"), build_spec(second, second, first))
    assert "upgrade swarmctl" in find_denial(build_spec(first), build_spec(second, second, first, driver="fake"))


@pytest.mark.parametrize("user", [CI, OPERATOR], ids=["scoped", "unscoped"])
def test_operator_can_create_native_process_only_if_confined(user: User) -> None:
    network = Network(id="n1", spec=NetworkSpec(annotations=named("site_net"), driver=DriverConfig(name="overlay")))
    assert "upgrade swarmctl" in denial(create(confined(labels={"swarmbus.versions": OWN_APP})), user=user)
    app = confined()
    task = replace(app.spec.task, networks=(NetworkAttachmentConfig(target=network.id),))
    assert not denial(create(replace(app, spec=replace(app.spec, task=task))), network, user=user)
    for isolation in ("default", "process", "sandbox", "none"):
        assert "unless it has isolation confined" in denial(create(confined(isolation=isolation)), user=user)
    assert "host access (capability add)" in denial(create(confined(capability_add=("SYS_ADMIN",))), user=user)
    assert "not an application in one" in denial(create(confined(f"127.0.0.1:9/x@{DIGEST}")), user=user)
    imitation = confined(command=SERVE_IMAGES)
    assert classify_system_task(imitation.spec) is None
    ports = EndpointSpec(ports=(PortConfig(target_port=80, published_port=STACK_IMAGES_PORT),))
    squatter = replace(confined(), spec=replace(confined().spec, endpoint=ports))
    assert "reserved for the image stores" in denial(create(squatter), user=user)


def test_different_stack_names_map_to_different_image_repository_names() -> None:
    names = ("site", "Site", "site_", "a__b", "x--53697465")
    assert [decode_stack_name(encode_stack_name(name)) for name in names] == list(names)
    assert not any(map(decode_stack_name, ("..", "x--73697465", "x--2e2e", "Site", "")))


# -- the store


def pack(files: dict[str, bytes], mode: Any = "w") -> bytes:
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode=mode) as archive:
        for name, content in files.items():
            member = tarfile.TarInfo(name)
            member.size = len(content)
            archive.addfile(member, io.BytesIO(content))
    return out.getvalue()


def digest_of(content: bytes) -> str:
    return f"sha256:{hashlib.sha256(content).hexdigest()}"


def upload(store: StackBlobStore, layer: bytes) -> str:
    config = json.dumps({"program": {"app": [digest_of(layer)]}, "rootfs": {"diff_ids": [digest_of(layer)]}}).encode()
    contents = json.dumps([{"Config": "config", "Layers": ["layer"]}]).encode()
    archive = io.BytesIO(pack({"layer": layer, "config": config, "manifest.json": contents}))
    return apply_operation(store, StoreOperation.TAKE, "", archive, SystemClock()).decode().strip()


def age(store: BlobStore, seconds: float) -> None:
    for path in store.directory.iterdir():
        os.utime(path, (SystemClock().wall() - seconds,) * 2)


def test_stack_cannot_read_or_link_blobs_of_another_stack(tmp_path: Path) -> None:
    shop, site = StackBlobStore(tmp_path, "shop"), StackBlobStore(tmp_path, "site")
    digest = upload(shop, b"private")
    assert apply_operation(site, StoreOperation.HELD, digest, io.BytesIO(), SystemClock()) == b"\n"
    with pytest.raises(NotFound):
        apply_operation(site, StoreOperation.MANIFEST, digest, io.BytesIO(), SystemClock())
    link = tarfile.TarInfo("layer")
    link.type, link.linkname = tarfile.SYMTYPE, digest_of(b"private")
    rest = pack({"config": b"{}", "manifest.json": b'[{"Config": "config", "Layers": ["layer"]}]'})
    with pytest.raises(InvalidArgument, match="missing from the archive"):
        load_archive(site, io.BytesIO(link.tobuf() + rest))


def test_concurrent_image_uploads_cannot_exceed_size_limit(tmp_path: Path) -> None:
    store = StackBlobStore(tmp_path, "site", limit_bytes=10 * STACK_BLOB_BYTES_MIN)
    store.reserve_space(store.create_temp_file(), 6 * STACK_BLOB_BYTES_MIN)
    with pytest.raises(StoreFull):
        store.reserve_space(store.create_temp_file(), 6 * STACK_BLOB_BYTES_MIN)


def test_stack_limit_does_not_shrink_with_free_space(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "statvfs", lambda _: Mock(f_frsize=STACK_BLOB_BYTES_MIN, f_blocks=100, f_bavail=10))
    assert upload(StackBlobStore(tmp_path, "site"), b"layer")


def test_full_image_store_rejects_upload_however_old_other_images_are(tmp_path: Path) -> None:
    shop, site = StackBlobStore(tmp_path, "shop"), StackBlobStore(tmp_path, "site")
    digest = upload(shop, b"layer")
    disk = os.statvfs(tmp_path)
    os.truncate(shop.directory / digest, disk.f_blocks * disk.f_frsize)  # A sparse file fills the store's share.
    age(shop, 600 * 86400)
    with pytest.raises(StoreFull, match="all stacks together"):
        upload(site, b"layer")
    assert len(shop.list_digests()) == 3


@pytest.mark.parametrize("kind", [tarfile.XHDTYPE, tarfile.GNUTYPE_LONGNAME, tarfile.GNUTYPE_SPARSE])
def test_upload_with_oversized_header_or_sparse_file_is_rejected(tmp_path: Path, kind: bytes) -> None:
    header = tarfile.TarInfo("header")
    header.type, header.size = kind, 1 << 30
    with pytest.raises(InvalidArgument, match=r"invalid size|sparse"):
        load_archive(StackBlobStore(tmp_path, "site"), io.BytesIO(header.tobuf(tarfile.GNU_FORMAT)))


# -- a node's cache


def test_node_unpacks_application_only_from_image_store_of_its_stack_and_within_limits(tmp_path: Path) -> None:
    root, clock = tmp_path / "store", SystemClock()
    shop, site = StackBlobStore(root, "shop"), StackBlobStore(root, "site")
    layer = pack({"source.py": b"private"})
    digest = upload(shop, layer)
    limits = Limits(1 << 20, 300)
    cache = AppCache(tmp_path / "programs", tuple, limits=(limits, limits))

    def get(stack: str, manifest: str) -> Path:
        image = f"127.0.0.1:{STACK_IMAGES_PORT}/{stack}/app:1@{manifest}"
        return cache.cached_directory_path(cache.get(image, lambda _: None).app)

    # This server doesn't query other nodes, so it reports a missing blob immediately.
    with served(ImageServer(STACK_IMAGES_PORT, StackRepositories(root, 0, clock), clock, for_nodes=True)):
        assert (get("shop", digest) / "source.py").read_bytes() == b"private"
        with pytest.raises(Rejected, match="no node has"):
            get("site", digest)
        # Give the other stack the manifest and the config, but not the layer, which the node has already unpacked.
        assert upload(site, layer) == digest
        (site.directory / digest_of(layer)).unlink()
        with pytest.raises(Rejected, match="no node has"):
            get("site", digest)
        with pytest.raises(Rejected, match="not a valid application"):
            get("site", upload(site, pack({"zeros": bytes(1 << 19)}, "w:gz")))
        with pytest.raises(Rejected, match="more than 300 directories"):
            get("site", upload(site, pack({f"{top}{'/d' * 200}": b"" for top in "ab"})))
