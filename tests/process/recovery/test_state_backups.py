"""Backs up a large state and the images of both stores to MinIO, across restarts of the leader, and recovers them."""

from __future__ import annotations

import hashlib
import http.client
import io
import json
import os
import tarfile
from contextlib import closing
from pathlib import Path

from swarmbus import Client, service_spec
from swarmbus.features.recovery.records import STATUS_NAME, Status, decode_record
from swarmbus.kit.model.specs import Annotations, ConfigSpec
from swarmbus.operations.context import CallbackReporter, Context
from swarmbus.operations.images.push import ImageUploadSource, build_cluster_image_reference, upload_image
from tests.support.hosts.ports import free_port
from tests.support.nodes.lost_cluster import MARKS, Shop, run
from tests.support.nodes.swarm import SwarmNode
from tests.support.running import run_async
from tests.support.third_party.minio import CREDENTIALS, SECRETS, run_minio
from tests.support.waiting import scaled, wait_until

pytestmark = MARKS


def compute_digest(content: bytes) -> str:
    return f"sha256:{hashlib.sha256(content).hexdigest()}"


async def create_stopped_service(node: SwarmNode, stack: str, layer: bytes) -> float:
    config, archive = json.dumps({"rootfs": {"diff_ids": [compute_digest(layer)]}}).encode(), io.BytesIO()
    files = {"config": config, "layer": layer, "manifest.json": b'[{"Config": "config", "Layers": ["layer"]}]'}
    with tarfile.open(fileobj=archive, mode="w") as tar:
        for name, content in files.items():
            entry = tarfile.TarInfo(name)
            entry.size = len(content)
            tar.addfile(entry, io.BytesIO(content))
    source = ImageUploadSource(compute_digest(config), lambda: io.BytesIO(archive.getvalue()))
    async with Client(node.control_socket) as client:
        port, digest = await upload_image(Context(client, CallbackReporter(None)), source, stack=stack)
        image = f"{build_cluster_image_reference('app', port, stack)}@{digest}"
        return (await client.services.create(service_spec(f"app{stack}", image=image, replicas=0))).meta.created_at


def read_status(node: SwarmNode) -> Status:
    with node.client() as client:
        return decode_record(client.resources.get(STATUS_NAME), Status) or Status()


def has_blob(port: int, repository: str, content: bytes) -> bool:
    with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=scaled(30))) as connection:
        path = f"/v2/{repository}/blobs/{compute_digest(content)}"
        connection.request("GET", path, headers={"Cache-Control": "only-if-cached"})
        return connection.getresponse().read() == content


def test_large_state_and_images_of_both_stores_are_recovered(tmp_path: Path) -> None:
    shop, own, team = Shop(tmp_path), os.urandom(150 << 20), os.urandom(1 << 20)
    configs = {f"config{number}": os.urandom(400_000) for number in range(15)}
    with run_minio(tmp_path, f"127.0.0.1:{free_port()}") as bucket:
        with shop.start_node("lost") as node, node.client() as client:
            for name, value in CREDENTIALS.items():
                node.swarmctl("secret", "create", name, shop.write(name, value))
            run(node, "backup", "enable", bucket, "--kit", shop.kit, *SECRETS)
            for name, data in configs.items():
                client.configs.create(ConfigSpec(annotations=Annotations(name=name), data=data))
            run_async(create_stopped_service(node, "team", team))
            changed_at = run_async(create_stopped_service(node, "", own))
            wait_until(lambda: read_status(node).images.pending_since, "the image upload starts")
            node.kill_process("runner")
            wait_until(lambda: read_status(node).state.as_of > changed_at, lambda: str(read_status(node)), 90)

            saved, before = read_status(node), shop.list_bucket()
            node.kill_process("dispatcher")
            wait_until(lambda: read_status(node).poll.as_of > saved.poll.as_of, "the new leader has polled")
            assert (read_status(node).state, shop.list_bucket()) == (saved.state, before)

        with shop.start_node("new") as node, node.client() as client:
            run(node, "backup", "recover", shop.kit, "--rehearse")
            assert {name: client.configs.get(name).spec.data for name in configs} == configs
            client.services.wait("stack-images")
            assert has_blob(4250, "app", own)
            assert has_blob(4252, "team/app", team)
            assert not has_blob(4252, "other/app", team)
            assert not has_blob(4250, "app", team)
