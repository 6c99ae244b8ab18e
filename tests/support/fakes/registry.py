"""A minimal image registry on loopback that an engine can pull from.

It serves single-layer images to users whose logins can expire, with basic or token authentication. It needs only the
standard library.
"""

from __future__ import annotations

import base64
import gzip
import hashlib
import io
import json
import random
import secrets
import ssl
import tarfile
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

USER, PASSWORD = "ann", "open sesame"
REPOSITORY = "team/app"
LAYER_BYTES = 3_000_000
_MANIFEST_TYPE = "application/vnd.docker.distribution.manifest.v2+json"


def credentials(password: str = PASSWORD) -> str:
    """Return the credentials in the form of ``ContainerSpec.registry_auth``."""
    text = json.dumps({"username": USER, "password": password})
    return base64.urlsafe_b64encode(text.encode()).decode()


class Registry:
    """A running registry. While ``gate`` isn't set, the layer download pauses halfway.

    With ``uses_tokens``, a client exchanges its login for a bearer token, as with Docker Hub. Otherwise, it sends the
    login with each request, as with ECR.
    """

    def __init__(self, *, uses_tokens: bool = False, host: str = "127.0.0.1", port: int = 0) -> None:
        self.is_public = False
        """Whether requests without a login are served. A wrong login is still rejected when it requests a token."""
        self.received: list[tuple[str, str]] = []
        """Each username and password that a client has sent."""
        self._uses_tokens = uses_tokens
        self._logins = {(USER, PASSWORD): float("inf")}
        self._tokens: dict[str, tuple[str, str] | None] = {}
        self._tags: dict[str, bytes] = {}
        self._pushed: dict[str, bytes] = {}
        self.gate = threading.Event()
        self.gate.set()
        self.rejected = 0
        self.manifests = 0
        """Number of requests for the image's manifest."""
        self.blobs: dict[str, bytes] = {}
        self.manifest = self._make_manifest({"noise": random.Random(1).randbytes(LAYER_BYTES)}, {})
        registry = self

        class Handler(BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"
            default_request_version = "HTTP/1.0"  # An engine falls back from TLS only after a status line.

            def do_GET(self) -> None:
                registry._handle(self, with_body=True)

            def do_HEAD(self) -> None:
                registry._handle(self, with_body=False)

            def do_POST(self) -> None:
                self.close_connection = True
                _send_error(self, 404, "UNSUPPORTED", "tokens are issued for GET")

            def log_message(self, format: str, *args: object) -> None:  # noqa: A002 - the base class uses this name
                return

        self._server = ThreadingHTTPServer((host, port), Handler)
        self._thread = threading.Thread(target=self._server.serve_forever, name="registry")

    @property
    def address(self) -> str:
        """The registry's host and port."""
        return "{}:{}".format(*self._server.server_address)

    @property
    def image(self) -> str:
        """The name of the image that the registry starts with. It can be pulled, but has no command."""
        return f"{self.address}/{REPOSITORY}:1"

    def issue_password(self, user: str = USER, *, valid_s: float = float("inf")) -> str:
        """Return a new password, which is valid alongside the earlier ones."""
        password = f"password-{secrets.token_hex(12)}"
        self._logins[user, password] = time.monotonic() + valid_s
        return password

    def expire(self, password: str | None = None) -> None:
        """Let a password expire, with the tokens that it was exchanged for. The default is every password."""
        self._logins = {login: end for login, end in self._logins.items() if password not in {None, login[1]}}

    def push_server(self, name: str, version: str) -> str:
        """Add an image as ``REPOSITORY:TAG``, and return its full name. It serves ``/version`` on port 80."""
        files = {"busybox": Path("/bin/busybox").read_bytes(), "version": f"{version}\n".encode()}
        config = {
            "Cmd": ["/busybox", "httpd", "-f", "-h", "/"],
            "StopSignal": "SIGKILL",
            "Labels": {"version": version},
        }
        manifest = self._tags[name] = self._make_manifest(files, config)
        self._pushed[f"{name.partition(':')[0]}:{_digest(manifest)}"] = manifest
        return f"{self.address}/{name}"

    def start(self, certificate: Path | None = None) -> None:
        """Start serving, with TLS if a file with a certificate and its key is given."""
        if certificate is not None:
            tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            tls.load_cert_chain(certificate)
            self._server.socket = tls.wrap_socket(self._server.socket, server_side=True)
        self._thread.start()

    def stop(self) -> None:
        """Stop serving."""
        self.gate.set()
        self._server.shutdown()
        self._server.server_close()
        self._thread.join()

    def push_new_version(self) -> None:
        """Replace the image with a different one under the same tag."""
        manifest = json.loads(self.manifest)
        config = {**json.loads(self.blobs[manifest["config"]["digest"]]), "config": {"Labels": {"version": "two"}}}
        manifest["config"] = self._blob(json.dumps(config).encode(), manifest["config"]["mediaType"])
        self.manifest = json.dumps(manifest).encode()

    def _make_manifest(self, files: dict[str, bytes], settings: dict[str, object]) -> bytes:
        packed = io.BytesIO()
        with tarfile.open(fileobj=packed, mode="w") as tar:
            for name, data in files.items():
                entry = tarfile.TarInfo(name)
                entry.size, entry.mode = len(data), 0o755
                tar.addfile(entry, io.BytesIO(data))
        layer = gzip.compress(packed.getvalue(), 1, mtime=0)
        diff = _digest(packed.getvalue())
        config = json.dumps(
            {
                "architecture": "amd64",
                "os": "linux",
                "config": settings,
                "history": [{"created": "2020-01-01T00:00:00Z"}],  # buildah caches no step without this.
                "rootfs": {"type": "layers", "diff_ids": [diff]},
            }
        ).encode()
        return json.dumps(
            {
                "schemaVersion": 2,
                "mediaType": _MANIFEST_TYPE,
                "config": self._blob(config, "application/vnd.docker.container.image.v1+json"),
                "layers": [self._blob(layer, "application/vnd.docker.image.rootfs.diff.tar.gzip")],
            }
        ).encode()

    def _blob(self, data: bytes, media_type: str) -> dict[str, object]:
        digest = _digest(data)
        self.blobs[digest] = data
        return {"mediaType": media_type, "size": len(data), "digest": digest}

    def _is_valid(self, login: tuple[str, str] | None) -> bool:
        return self.is_public if login is None else time.monotonic() < self._logins.get(login, 0)

    def _authenticate(self, request: BaseHTTPRequestHandler) -> bool:
        """Return whether a request may proceed. Otherwise, respond with a token or a rejection."""
        scheme, _, value = request.headers.get("Authorization", "").partition(" ")
        login = None
        if scheme == "Basic":
            user, _, password = base64.b64decode(value).decode().partition(":")
            self.received.append(login := (user, password))
        if request.path.startswith("/token"):
            if login is None or self._is_valid(login):
                self._tokens[token := secrets.token_hex(12)] = login
                _send(request, 200, json.dumps({"token": token}).encode(), "application/json", {}, with_body=True)
                return False
        elif (value in self._tokens and self._is_valid(self._tokens[value])) or (
            not self._uses_tokens and self._is_valid(login)
        ):
            return True
        self.rejected += 1
        bearer = f'Bearer realm="http://{self.address}/token",service="test"'
        challenge = {"WWW-Authenticate": bearer if self._uses_tokens else 'Basic realm="test"'}
        _send_error(request, 401, "UNAUTHORIZED", "the login is missing or has expired", challenge)
        return False

    def _handle(self, request: BaseHTTPRequestHandler, *, with_body: bool) -> None:
        if not self._authenticate(request):
            return
        path = request.path.partition("?")[0]
        kind, _, name = path.rpartition("/")
        first = {f"{REPOSITORY}:{each}": self.manifest for each in ("1", _digest(self.manifest))}
        reference = f"{kind.removeprefix('/v2/').removesuffix('/manifests')}:{name}"
        if manifest := {**first, **self._tags, **self._pushed}.get(reference):
            self.manifests += with_body
            headers = {"Docker-Content-Digest": _digest(manifest)}
            _send(request, 200, manifest, _MANIFEST_TYPE, headers, with_body=with_body)
        elif kind.endswith("/blobs") and name in self.blobs and with_body:
            self._send_blob(request, self.blobs[name])
        elif path == "/v2/" or (kind.endswith("/blobs") and name in self.blobs):
            _send(request, 200, self.blobs.get(name, b"{}"), "application/json", {}, with_body=with_body)
        else:
            _send_error(request, 404, "MANIFEST_UNKNOWN", "manifest unknown")

    def _send_blob(self, request: BaseHTTPRequestHandler, data: bytes) -> None:
        half = len(data) // 2
        try:
            _send(request, 200, data[:half], "application/octet-stream", {}, with_body=True, size=len(data))
            request.wfile.flush()
            if not data.startswith(b"{"):  # containerd starts on the layers only after it has the configuration
                self.gate.wait()
            request.wfile.write(data[half:])
        except OSError:
            # The engine closed the connection.
            request.close_connection = True


def _digest(data: bytes) -> str:
    return f"sha256:{hashlib.sha256(data).hexdigest()}"


def _send_error(
    request: BaseHTTPRequestHandler, status: int, code: str, message: str, headers: dict[str, str] | None = None
) -> None:
    body = json.dumps({"errors": [{"code": code, "message": message}]}).encode()
    _send(request, status, body, "application/json", headers or {}, with_body=request.command != "HEAD")


def _send(
    request: BaseHTTPRequestHandler,
    code: int,
    body: bytes,
    media_type: str,
    headers: dict[str, str],
    *,
    with_body: bool,
    size: int | None = None,
) -> None:
    request.send_response(code)
    for name, value in {
        "Content-Type": media_type,
        "Content-Length": str(len(body) if size is None else size),
        "Docker-Distribution-Api-Version": "registry/2.0",
        **headers,
    }.items():
        request.send_header(name, value)
    request.end_headers()
    if with_body:
        request.wfile.write(body)


@contextmanager
def one_registry(*, uses_tokens: bool = False, host: str = "127.0.0.1", port: int = 0) -> Iterator[Registry]:
    """Run a registry."""
    registry = Registry(uses_tokens=uses_tokens, host=host, port=port)
    registry.start()
    try:
        yield registry
    finally:
        registry.stop()
