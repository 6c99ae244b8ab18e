"""Encodes the manifests of the images in the cluster's image stores.

The encoding must never change. Services refer to an image by its manifest's digest, and clients predict that digest.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterable
from typing import Final, NamedTuple

MANIFEST: Final = "application/vnd.oci.image.manifest.v1+json"
_CONFIG: Final = "application/vnd.oci.image.config.v1+json"
_LAYER: Final = "application/vnd.oci.image.layer.v1.tar"


class BlobDescriptor(NamedTuple):
    digest: str
    size_bytes: int
    compression: str = ""
    """The suffix of a compressed layer's media type, such as ``+gzip``."""


def encode_manifest(config: BlobDescriptor, layers: Iterable[BlobDescriptor]) -> bytes:
    manifest = {
        "schemaVersion": 2,
        "mediaType": MANIFEST,
        "config": _describe_blob(config, _CONFIG),
        "layers": [_describe_blob(layer, _LAYER + layer.compression) for layer in layers],
    }
    return json.dumps(manifest, separators=(",", ":")).encode()


def _describe_blob(blob: BlobDescriptor, media_type: str) -> dict[str, str | int]:
    return {"mediaType": media_type, "digest": blob.digest, "size": blob.size_bytes}


def compute_digest(content: bytes) -> str:
    return f"sha256:{hashlib.sha256(content).hexdigest()}"


def get_blob_path(digest: str) -> str:
    return f"blobs/{digest.replace(':', '/')}"
