"""Stores files in S3, with the variables and the credentials that restic reads."""

from __future__ import annotations

import errno
import hashlib
import os
import re
import ssl
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from io import BytesIO
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit
from urllib.request import proxy_bypass_environment  # type: ignore[attr-defined]

import urllib3
from minio import Minio
from minio.credentials import providers
from minio.error import InvalidResponseError, MinioException, S3Error, ServerError

from swarmbus.features.volume_backups.programs.restic import decode_path
from swarmbus.features.volume_backups.spec.destinations import S3Destination
from swarmbus.kit.runtime.files import read_text_or_empty, write_atomic

_TIMEOUT: Final = urllib3.Timeout(connect=10, read=60)
_CONNECTIONS: Final = 16
_PART_BYTES: Final = 1 << 30
"""Larger than any file, so that an upload is one request."""
_ROLE: Final = "RESTIC_AWS_ASSUME_ROLE_"
_ERRORS: Final = {401: errno.EACCES, 403: errno.EACCES, 404: errno.ENOENT, 507: errno.ENOSPC}


class _Client(Minio):
    region_file: Path
    """Saves each process of the state store one request."""

    def _get_region(self, bucket_name: str | None = None) -> str:
        if region := self._base_url.region or read_text_or_empty(self.region_file):
            return region
        try:
            region = super()._get_region(bucket_name)
        except (S3Error, InvalidResponseError, ServerError) as error:
            # Like restic, don't need the permission to read a bucket's location. An error often names the region.
            status, text = _describe_response(error)
            found = re.search(r"<Region>([\w-]+)<|x-amz-bucket-region': '([\w-]+)", text, re.IGNORECASE)
            if not (found or status in {400, 403, 405, 501}):
                raise
            region = found[1] or found[2] if found else "us-east-1"
        write_atomic(self.region_file, region.encode())
        return region


def _describe_response(error: S3Error | InvalidResponseError | ServerError) -> tuple[int, str]:
    if isinstance(error, S3Error):
        return error.response.status, f"{error.response.data!r} {dict(error.response.headers)}"
    return error.status_code if isinstance(error, ServerError) else error._code, str(error)


class S3Storage:
    def __init__(self, destination: S3Destination, environment: Mapping[str, str]) -> None:
        server = urlsplit(destination.server)
        self._bucket, _, prefix = decode_path(destination).partition("/")
        self._prefix = f"{prefix}/" if prefix else ""
        with _translate_errors():
            self._pool = _build_pool(server.scheme, server.netloc, environment)
            self._client = _Client(
                server.netloc,
                secure=server.scheme == "https",
                region=environment.get("AWS_DEFAULT_REGION"),
                http_client=self._pool,
                credentials=_find_credentials(environment),
            )
        name = hashlib.sha256(f"{server.netloc}/{self._bucket}".encode()).hexdigest()[:32]
        self._client.region_file = Path(environment["RESTIC_CACHE_DIR"], f"{name}.region")

    def list_versions(self, directory: str) -> dict[str, str]:
        """Return the size, time, and ETag of each file by its path below a directory, which is empty or ends with a slash."""
        with _translate_errors():
            found = self._client.list_objects(self._bucket, prefix := self._prefix + directory, recursive=True)
            return {str(x.object_name).removeprefix(prefix): f"{x.size} {x.last_modified} {x.etag}" for x in found}

    def list_files(self, directory: str) -> dict[str, int]:
        with _translate_errors():
            found = self._client.list_objects(self._bucket, f"{self._prefix}{directory}/", recursive=True)
            return {str(each.object_name).rpartition("/")[2]: each.size or 0 for each in found if not each.is_dir}

    def measure(self, path: str) -> int:
        with _translate_errors():
            return self._client.stat_object(self._bucket, self._prefix + path).size or 0

    def read(self, path: str, start: int = 0, length: int = 0) -> bytes:
        with _translate_errors():
            return self._client.get_object(self._bucket, self._prefix + path, start, length).read()

    def write(self, path: str, content: bytes) -> None:
        with _translate_errors():
            self._client.put_object(
                self._bucket, self._prefix + path, BytesIO(content), len(content), part_size=_PART_BYTES
            )

    def delete(self, path: str) -> None:
        with _translate_errors():
            self._client.remove_object(self._bucket, self._prefix + path)

    def close(self) -> None:
        self._pool.clear()


def _build_pool(scheme: str, host: str, environment: Mapping[str, str]) -> urllib3.PoolManager:
    context = ssl.create_default_context()
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # restic accepts the certificates that many guides generate.
    for path in filter(None, (environment.get("SSL_CERT_FILE"), *environment.get("RESTIC_CACERT", "").split(","))):
        context.load_verify_locations(path)
    if certificate := environment.get("RESTIC_TLS_CLIENT_CERT"):
        context.load_cert_chain(certificate)
    # restic also retries, but only after a delay, which a connection that the server has closed doesn't need.
    options = {"timeout": _TIMEOUT, "maxsize": _CONNECTIONS, "ssl_context": context, "retries": urllib3.Retry(1)}
    proxies = {
        name.lower().removesuffix("_proxy"): value
        for name, value in environment.items()
        if name.lower().endswith("_proxy")
    }
    if (proxy := proxies.get(scheme)) and not (
        proxy_bypass_environment(host, proxies) or host.startswith(("127.", "localhost"))
    ):
        login = urllib3.make_headers(proxy_basic_auth=urllib3.util.parse_url(proxy).auth)
        return urllib3.ProxyManager(proxy, proxy_headers=login, **options)  # type: ignore[arg-type]
    return urllib3.PoolManager(**options)  # type: ignore[arg-type]


def has_keys(environment: Mapping[str, str]) -> bool:
    return bool(environment.get("AWS_ACCESS_KEY_ID") and environment.get("AWS_SECRET_ACCESS_KEY"))


def _find_credentials(environment: Mapping[str, str]) -> providers.Provider:
    own: providers.Provider
    if has_keys(environment):
        keys = (environment["AWS_ACCESS_KEY_ID"], environment["AWS_SECRET_ACCESS_KEY"])
        own = providers.StaticProvider(*keys, environment.get("AWS_SESSION_TOKEN"))
    else:
        os.environ.update(environment)  # These providers read only that.
        kinds = (
            providers.EnvAWSProvider,
            providers.EnvMinioProvider,
            providers.AWSConfigProvider,
            providers.IamAwsProvider,
        )
        own = providers.ChainedProvider([each() for each in kinds])
    role = {name.removeprefix(_ROLE): value for name, value in environment.items() if name.startswith(_ROLE)}
    if "ARN" not in role:
        return own
    return providers.AssumeRoleProvider(
        sts_endpoint=role.get("STS_ENDPOINT", "https://sts.amazonaws.com"),
        access_key=own.retrieve().access_key,
        secret_key=own.retrieve().secret_key,
        region=role.get("REGION", "us-east-1"),
        role_arn=role["ARN"],
        role_session_name=role.get("SESSION_NAME", "swarmbus"),
        external_id=role.get("EXTERNAL_ID"),
    )


@contextmanager
def _translate_errors() -> Iterator[None]:
    try:
        yield
    except (S3Error, InvalidResponseError, ServerError) as error:
        cause = f"{error.code}: {error.message}" if isinstance(error, S3Error) else str(error)
        raise OSError(_ERRORS.get(_describe_response(error)[0], errno.EIO), cause[:300]) from None
    except (MinioException, urllib3.exceptions.HTTPError, ValueError, SyntaxError, OSError) as error:
        raise OSError(errno.EIO, str(getattr(error, "reason", error))) from None
