"""Lists the objects of an S3 destination with one request for each 1,000. Any restic command takes at least five.

A listing only saves work: if there is none, the caller runs restic, which supports more settings and explains failures.
"""

from __future__ import annotations

import hashlib
import hmac
import ssl
from collections.abc import Mapping
from datetime import UTC, datetime
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from pathlib import Path
from typing import Final, NamedTuple
from urllib.parse import quote, urlencode, urlsplit
from xml.etree import ElementTree as ET

from swarmbus.features.volume_backups.programs.restic import PROBE_STALL_S
from swarmbus.kit.runtime.blocking_http import open_response
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.kit.runtime.files import read_text_or_empty

_FIRST_REGION: Final = "us-east-1"
"""Every server reports a bucket's region to a request that is signed for this one."""
_AWS: Final = "s3.amazonaws.com"
_PAGES_MAX: Final = 100
_PAGE_BYTES_MAX: Final = 8 << 20


class ObjectListing(NamedTuple):
    versions: dict[str, str] | None = None
    """The size, time, and ETag of each object, by its path below the listed directory. None after any failure."""
    error_code: str = ""
    """The server's code for that failure, such as ``AccessDenied``."""


def list_objects(url: str, environment: Mapping[str, str]) -> ObjectListing:
    """List a directory in restic's notation, ``s3:SERVER/BUCKET/PATH``, with the variables that restic would get."""
    has_proxy = any(name.lower() in {"http_proxy", "https_proxy"} for name in environment)
    has_keys = "AWS_ACCESS_KEY_ID" in environment and "AWS_SECRET_ACCESS_KEY" in environment
    if not url.startswith("s3:") or has_proxy or not has_keys:
        return ObjectListing()
    location = urlsplit(url.removeprefix("s3:"), allow_fragments=False)
    name, _, directory = location.path.strip("/").partition("/")
    try:
        return _Bucket(location.scheme, location.netloc, name, environment).list_directory(f"{directory}/")
    except OSError, HTTPException, ET.ParseError, ValueError:
        return ObjectListing()


class _Bucket:
    def __init__(self, scheme: str, host: str, name: str, environment: Mapping[str, str]) -> None:
        self._scheme, self._host, self._path, self._environment = scheme, host, f"/{quote(name)}/", environment

    def list_directory(self, prefix: str) -> ObjectListing:
        region, versions = self._find_region(), {}
        query = {"list-type": "2", "prefix": prefix}
        for _ in range(_PAGES_MAX):
            status, page = self._get(query, region)
            if status != HTTPStatus.OK or not page.tag.endswith("ListBucketResult"):
                return ObjectListing(error_code=page.findtext("{*}Code", ""))
            for entry in page.iterfind("{*}Contents"):
                fields = (entry.findtext("{*}" + each, "") for each in ("Size", "LastModified", "ETag"))
                versions[entry.findtext("{*}Key", "").removeprefix(prefix)] = " ".join(fields)
            if page.findtext("{*}IsTruncated") != "true":
                return ObjectListing(versions)
            query["continuation-token"] = page.findtext("{*}NextContinuationToken", "")
        return ObjectListing()

    def _find_region(self) -> str:
        """Return the bucket's region, which is stored in the task's directory to save a request."""
        stored = Path(hashlib.sha256(f"{self._host}{self._path}".encode()).hexdigest()[:32] + ".region")
        if region := self._environment.get("AWS_DEFAULT_REGION") or read_text_or_empty(stored):
            return region
        status, reply = self._get({"location": ""}, _FIRST_REGION)
        region = (reply.text if status == HTTPStatus.OK else reply.findtext("{*}Region")) or _FIRST_REGION
        if status == HTTPStatus.OK or reply.findtext("{*}Code") in {"AccessDenied", "AuthorizationHeaderMalformed"}:
            stored.write_text(region)
        return region

    def _get(self, query: Mapping[str, str], region: str) -> tuple[int, ET.Element]:
        host = f"s3.{region}.amazonaws.com" if self._host == _AWS and region != _FIRST_REGION else self._host
        encoded = urlencode(sorted(query.items()), quote_via=quote)
        connection = HTTPConnection(host, timeout=PROBE_STALL_S)
        if self._scheme == "https":
            authorities = self._environment.get("RESTIC_CACERT") or self._environment.get("SSL_CERT_FILE")
            context = ssl.create_default_context(cafile=authorities)
            connection = HTTPSConnection(host, timeout=PROBE_STALL_S, context=context)
        with open_response(
            connection, f"{self._path}?{encoded}", headers=self._sign(host, encoded, region)
        ) as response:
            return response.status, ET.fromstring(response.read(_PAGE_BYTES_MAX))  # noqa: S314 - expat limits entities

    def _sign(self, host: str, query: str, region: str) -> dict[str, str]:
        """Return the headers of a GET request, with AWS Signature Version 4."""
        time = datetime.fromtimestamp(SystemClock().wall(), UTC).strftime("%Y%m%dT%H%M%SZ")
        no_body, scope = hashlib.sha256().hexdigest(), f"{time[:8]}/{region}/s3/aws4_request"
        headers = {"host": host, "x-amz-content-sha256": no_body, "x-amz-date": time}  # In alphabetical order.
        if token := self._environment.get("AWS_SESSION_TOKEN"):
            headers["x-amz-security-token"] = token
        names = ";".join(headers)
        request = "\n".join(("GET", self._path, query, *map(":".join, headers.items()), "", names, no_body))
        text = "\n".join(("AWS4-HMAC-SHA256", time, scope, hashlib.sha256(request.encode()).hexdigest()))
        signature = f"AWS4{self._environment['AWS_SECRET_ACCESS_KEY']}".encode()
        for part in (*scope.split("/"), text):
            signature = hmac.digest(signature, part.encode(), "sha256")
        credential = f"Credential={self._environment['AWS_ACCESS_KEY_ID']}/{scope}"
        authorization = f"AWS4-HMAC-SHA256 {credential}, SignedHeaders={names}, Signature={signature.hex()}"
        return {**headers, "authorization": authorization}
