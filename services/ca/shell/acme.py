"""An ACME (RFC 8555) client that uses the cluster's account. ``certificate_orders`` decides which requests to send.

Requests are signed with ES256. Invariants: a request is retried only if the server rejects its nonce as stale, and
every request has a timeout.
"""

from __future__ import annotations

import asyncio
import hashlib
import json
from collections.abc import Iterable, Mapping
from datetime import UTC
from email.utils import parsedate_to_datetime

import msgspec
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.utils import decode_dss_signature

from swarmbus.ca.core.order_steps import AcmeChallenge, OrderStatus, base64url_encode
from swarmbus.ca.shell.crypto import load_signing_key
from swarmbus.kit.model.syntax.json_decoding import decode_json
from swarmbus.kit.model.value import Value
from swarmbus.kit.runtime.clock import Clock
from swarmbus.kit.runtime.http_client import BadResponse, HttpResponse, send_request
from swarmbus.kit.runtime.tls import create_client_context

REQUEST_TIMEOUT_S = 15.0
STALE_NONCES_MAX = 10
RETRY_AFTER_MAX_S = 7 * 24 * 3600.0
"""Upper limit for a delay that the server requests with Retry-After."""
ERROR_LENGTH_MAX = 300
_HALF_BYTES = 32
_ERRORS = "urn:ietf:params:acme:error:"


class _AcmeProblemDocument(Value):
    type: str = ""
    detail: str = ""


class _Challenge(Value):
    type: str
    url: str = ""
    token: str = ""
    status: str = "pending"
    error: _AcmeProblemDocument | None = None


class _Identifier(Value):
    value: str = ""


class _Authorization(Value):
    """An ACME authorization, which records whether control of a name has been validated."""

    status: str
    identifier: _Identifier = _Identifier()
    challenges: tuple[_Challenge, ...] = ()


class _Order(Value):
    status: str
    authorizations: tuple[str, ...] = ()
    finalize: str = ""
    certificate: str = ""
    error: _AcmeProblemDocument | None = None


class _AcmeDirectory(Value, rename="camel"):
    new_nonce: str
    new_account: str
    new_order: str


class AcmeUnavailable(Exception):
    """The ACME server is unreachable or temporarily unavailable."""

    def __init__(self, text: str, retry_after_s: float = 0.0) -> None:
        super().__init__(text)
        self.retry_after_s = retry_after_s
        """The delay that the server requested before a retry."""


class AcmeRejected(Exception):
    def __init__(self, text: str, kind: str, retry_after_s: float) -> None:
        super().__init__(text)
        self.kind = kind
        """The ACME error type (RFC 8555, section 6.7)."""
        self.retry_after_s = retry_after_s


class AcmeClient:
    """A client for one account on one ACME server."""

    def __init__(self, directory: str, key: bytes, clock: Clock, *, account: str = "") -> None:
        """``key`` is the account's PEM key. ``account`` is the account URL, which is empty before registration."""
        loaded = load_signing_key(key)
        assert isinstance(loaded, ec.EllipticCurvePrivateKey), "swarmbus generates only EC account keys"
        self._key = loaded
        self._directory = directory
        self._account = account
        self._clock = clock
        self._endpoints: _AcmeDirectory | None = None
        self._nonce = ""
        self._context = create_client_context()

    @property
    def thumbprint(self) -> str:
        """The account key's thumbprint (RFC 7638), which is part of every challenge response."""
        return base64url_encode(
            hashlib.sha256(json.dumps(self._public_jwk, separators=(",", ":"), sort_keys=True).encode()).digest()
        )

    async def register_account(self, contact: str) -> str:
        """Create an account, or find the existing one for this key, and return its URL."""
        payload = {"termsOfServiceAgreed": True, **({"contact": [f"mailto:{contact}"]} if contact else {})}
        response = await self._post((await self._get_endpoints()).new_account, payload)
        self._account = _require_location_header(response)
        return self._account

    async def create_order(self, names: Iterable[str]) -> str:
        """Create an order and return its URL."""
        payload = {"identifiers": [{"type": "dns", "value": name} for name in names]}
        return _require_location_header(await self._post((await self._get_endpoints()).new_order, payload))

    async def get_order_status(self, order: str) -> OrderStatus:
        """Return an order's status, with the challenges for names that aren't validated yet."""
        parsed = _decode_response(await self._post(order), _Order)
        authorizations = []
        if parsed.status in {"pending", "invalid"}:
            authorizations = [_decode_response(await self._post(url), _Authorization) for url in parsed.authorizations]
        return OrderStatus(
            status=parsed.status,
            challenges=tuple(
                AcmeChallenge(
                    name=authorization.identifier.value,
                    kind=each.type,
                    url=each.url,
                    token=each.token,
                    status=each.status,
                )
                for authorization in authorizations
                if authorization.status == "pending"
                for each in authorization.challenges
            ),
            finalize=parsed.finalize,
            certificate=parsed.certificate,
            problem=next(
                (*_format_challenge_errors(authorization) for authorization in authorizations),
                _format_error(parsed.error),
            ),
            unproven=tuple(
                authorization.identifier.value for authorization in authorizations if authorization.status == "invalid"
            ),
        )

    async def request_challenge_validation(self, challenge: str) -> None:
        """Request validation of a challenge.

        If the challenge was already validated, the server rejects the request. That error is ignored, because the
        order's status reports the result.
        """
        try:
            await self._post(challenge, {})
        except AcmeRejected as rejection:
            if rejection.kind != "malformed":
                raise

    async def sign(self, finalize: str, key: bytes, names: tuple[str, ...]) -> None:
        request = (
            x509.CertificateSigningRequestBuilder()
            .subject_name(x509.Name([]))
            .add_extension(x509.SubjectAlternativeName([x509.DNSName(name) for name in names]), critical=False)
            .sign(load_signing_key(key), hashes.SHA256())
        )
        await self._post(finalize, {"csr": base64url_encode(request.public_bytes(serialization.Encoding.DER))})

    async def download_certificate(self, certificate: str) -> bytes:
        """Return a certificate and its chain in PEM format."""
        return (await self._post(certificate)).body.strip() + b"\n"

    # -- requests

    @property
    def _public_jwk(self) -> dict[str, str]:
        numbers = self._key.public_key().public_numbers()
        x, y = (base64url_encode(number.to_bytes(_HALF_BYTES, "big")) for number in (numbers.x, numbers.y))
        return {"crv": "P-256", "kty": "EC", "x": x, "y": y}

    async def _get_endpoints(self) -> _AcmeDirectory:
        if self._endpoints is None:
            self._endpoints = _decode_response(
                self._check_response(await self._request("GET", self._directory)), _AcmeDirectory
            )
        return self._endpoints

    async def _post(self, url: str, payload: Mapping[str, object] | None = None) -> HttpResponse:
        """Send a signed request. Without a payload, this is a POST-as-GET request."""
        for _ in range(STALE_NONCES_MAX):
            if not self._nonce:
                response = self._check_response(await self._request("HEAD", (await self._get_endpoints()).new_nonce))
                self._nonce = response.headers.get("replay-nonce", "")
            response = await self._request("POST", url, self._sign_request(url, payload))
            self._nonce = response.headers.get("replay-nonce", "")
            try:
                return self._check_response(response)
            except AcmeRejected as rejection:
                if rejection.kind != "badNonce":
                    raise
        raise AcmeUnavailable(
            "the ACME server rejected the request on every retry with badNonce, although it issued the nonces"
        )

    def _sign_request(self, url: str, payload: Mapping[str, object] | None) -> bytes:
        identity: dict[str, object] = {"kid": self._account} if self._account else {"jwk": self._public_jwk}
        head = base64url_encode(json.dumps({"alg": "ES256", "nonce": self._nonce, "url": url, **identity}).encode())
        body = "" if payload is None else base64url_encode(json.dumps(payload).encode())
        signature = decode_dss_signature(self._key.sign(f"{head}.{body}".encode(), ec.ECDSA(hashes.SHA256())))
        halves = b"".join(half.to_bytes(_HALF_BYTES, "big") for half in signature)
        return json.dumps({"protected": head, "payload": body, "signature": base64url_encode(halves)}).encode()

    async def _request(self, method: str, url: str, body: bytes = b"") -> HttpResponse:
        if not url.startswith("https://"):
            raise AcmeUnavailable(f"the ACME server returned an invalid URL: {url[:100]!r}")
        try:
            async with asyncio.timeout(REQUEST_TIMEOUT_S):
                return await send_request(method, url, self._context, body=body, content_type="application/jose+json")
        except TimeoutError:
            raise AcmeUnavailable(f"{url} did not respond within {REQUEST_TIMEOUT_S:g} s") from None
        except (OSError, BadResponse) as error:
            raise AcmeUnavailable(f"request to {url} failed: {error}") from error

    def _check_response(self, response: HttpResponse) -> HttpResponse:
        """Return the response if it indicates success.

        Raises AcmeRejected for a 4xx status and AcmeUnavailable for a 5xx.
        """
        if response.status < 400:
            return response
        retry_after_s = self._parse_retry_after(response.headers.get("retry-after", ""))
        try:
            parsed = msgspec.json.decode(response.body, type=_AcmeProblemDocument)
        except msgspec.DecodeError:
            parsed = _AcmeProblemDocument(detail=f"the server returned status {response.status}")
        text = _format_error(parsed)
        if response.status >= 500:
            raise AcmeUnavailable(text, retry_after_s)
        raise AcmeRejected(text, parsed.type.removeprefix(_ERRORS), retry_after_s)

    def _parse_retry_after(self, text: str) -> float:
        """Convert a Retry-After header (RFC 9110, section 10.2.3) to seconds."""
        try:
            retry_after_s = float(text) if text.isdigit() else _parse_http_date(text) - self._clock.wall()
        except ValueError, OverflowError:
            return 0.0
        return min(max(retry_after_s, 0.0), RETRY_AFTER_MAX_S)


def _parse_http_date(text: str) -> float:
    moment = parsedate_to_datetime(text)
    return (moment if moment.tzinfo else moment.replace(tzinfo=UTC)).timestamp()


def _require_location_header(response: HttpResponse) -> str:
    if not response.headers.get("location"):
        raise AcmeUnavailable("the ACME server's response has no Location header")
    return response.headers["location"]


def _decode_response[ResponseT: Value](response: HttpResponse, kind: type[ResponseT]) -> ResponseT:
    return decode_json(response.body, kind, AcmeUnavailable, "the certificate authority's response is not valid ACME")


def _format_challenge_errors(authorization: _Authorization) -> Iterable[str]:
    for each in authorization.challenges:
        if each.error is not None:
            yield f"{authorization.identifier.value}: {_format_error(each.error)}"


def _format_error(error: _AcmeProblemDocument | None) -> str:
    return "" if error is None else (error.detail or error.type or "no reason given")[:ERROR_LENGTH_MAX]
