"""Differential tests of the gateway's HPACK and HTTP/2 code against the ``hpack`` and ``h2`` libraries.

The inputs depend on the seed, and ``FUZZ_EXAMPLES`` increases their number, so ``make explore`` tests new ones.
"""

from __future__ import annotations

import os
import re
from random import Random

import h11
import hpack
import pytest
from h2 import events
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.exceptions import H2Error
from h2.settings import SettingCodes
from hpack.huffman import HuffmanEncoder
from hpack.huffman_constants import REQUEST_CODES, REQUEST_CODES_LENGTH
from hpack.huffman_table import decode_huffman

from swarmbus.gateway.core.http.headers import BadRequest
from swarmbus.gateway.core.http.hpack import HpackDecoder, HpackError, _decode_huffman, encode_header_block
from swarmbus.gateway.core.http.http2_messages import RequestHeadParser
from swarmbus.gateway.core.http.http2_session import PREFACE, SETTINGS, Http2Error, Http2Session
from swarmbus.gateway.core.http.messages import MalformedMessage, serialize_request_headers
from tests.support.clients.http2_client import frame
from tests.support.seeds import SEED

ROUNDS = 10 * int(os.environ.get("FUZZ_EXAMPLES", "4"))
HEAD_BYTES_MAX = 1 << 16
NAMES = (b"accept", b"cookie", b"x-a", b"x-long-" + b"n" * 130, b"user-agent", b"etag")
ODD_NAMES = (
    b"Upper",
    b"a b",
    b"a:b",
    b"",
    b":path",
    b":x",
    b"host",
    b"connection",
    b"te",
    b"transfer-encoding",
    b"a\r\nb",
)
ODD_VALUES = (b"", b" x", b"x\t", b"a\r\nb: c", b"a\nb", b"\0", b"trailers", b"chunked", b"/ HTTP/1.1", b"other")
REQUEST = [(b":method", b"POST"), (b":scheme", b"https"), (b":authority", b"shop"), (b":path", b"/")]
Fields = list[tuple[bytes, bytes]]


def generate_fields(rng: Random) -> Fields:
    values = (b"1", b"gzip, deflate", re.sub(rb"[\0\r\n\v\f \t]", b"_", rng.randbytes(rng.choice((3, 40, 300)))))
    return [(rng.choice(NAMES), rng.choice(values)) for _ in range(rng.randrange(1, 8))]


def to_lines(fields: Fields) -> bytes:
    return b"".join(b"\r\n%b: %b" % (name, value) for name, value in fields)


def strip_values(fields: Fields) -> Fields:
    """Return the fields as the gateway forwards them. It doesn't strip pseudo-headers, or a value that it blanks."""
    return [
        (
            name,
            value
            if re.fullmatch(rb":[!#$%&'*+.^_`|~0-9a-z-]+", name) or re.search(rb"[\0\r\n]", value)
            else value.strip(b" \t"),
        )
        for name, value in fields
    ]


def test_hpack_decoder_strips_whitespace_and_evicts_by_original_size() -> None:
    encoder, decoder = hpack.Encoder(), HpackDecoder(HEAD_BYTES_MAX)
    for value in (b"a", b"b", b"a", b"b"):
        fields = [(b"grpc-message", b"\t" + value + b" " * 3000)] * 2
        assert decoder.decode(encoder.encode(fields)) == (b"\r\ngrpc-message: " + value) * 2
    with pytest.raises(HpackError):
        decoder.decode(b"\xbf")  # The second entry of the table, which can hold only one.
    assert decoder.decode(encoder.encode([(b"a", b"b\r\n")])) == b"\r\na: \0\0\0"


def mutate(rng: Random, data: bytes) -> bytes:
    offset = rng.randrange(len(data))
    return data[:offset] + rng.randbytes(rng.randrange(2)) + data[offset + 1 :]


def test_hpack_decoder_matches_library_on_valid_and_mutated_blocks() -> None:
    rng = Random(SEED)
    for _ in range(ROUNDS * 3):
        encoder, theirs, ours = hpack.Encoder(), hpack.Decoder(1 << 20), HpackDecoder(1 << 20)
        for _ in range(8):
            if rng.random() < 0.2:
                encoder.header_table_size = rng.choice((0, 100, 4096))
            fields = generate_fields(rng)
            block = encoder.encode([(*field, rng.random() < 0.2) for field in fields], huffman=rng.random() < 0.5)
            assert ours.decode(block) == to_lines(theirs.decode(block, raw=True)) == to_lines(fields)
            assert hpack.Decoder().decode(encode_header_block(to_lines(fields)[2:]), raw=True) == fields
        block = mutate(rng, encoder.encode(generate_fields(rng)))
        try:
            expected = to_lines(strip_values(theirs.decode(block, raw=True)))
        except hpack.HPACKError:
            expected = None
        try:
            lines = ours.decode(block)
        except HpackError:
            lines = None
        assert (lines is None) == (expected is None), block
        if lines and expected:  # The gateway replaces unsafe names and values with NUL bytes.
            assert all(one in {0, other} for one, other in zip(lines, expected, strict=True)), block


class Recorder:
    def __init__(self) -> None:
        self.session = Http2Session(self, HEAD_BYTES_MAX)
        self.heads: dict[int, bytes] = {}
        self.bodies: dict[int, bytes] = {}
        self.ended: list[int] = []

    def on_headers(self, stream_id: int, lines: bytes | None, is_end: bool, is_new: bool) -> None:
        assert is_new == (stream_id not in self.heads)
        self.heads[stream_id] = self.heads.get(stream_id, b"") + (lines or b"")
        self.on_data(stream_id, b"", is_end)

    def on_data(self, stream_id: int, content: bytes, is_end: bool) -> None:
        self.bodies[stream_id] = self.bodies.get(stream_id, b"") + content
        self.session.consume(stream_id, len(content))
        self.ended += [stream_id] * is_end

    def on_reset(self, stream_id: int, code: int) -> None:
        pass

    def on_writable(self, stream_id: int) -> None:
        pass

    def receive_in_chunks(self, rng: Random, data: bytes) -> None:
        while data:
            size = rng.choice((1, 9, 1000, 1 << 16))
            self.session.receive(data[:size], 0.0)
            data = data[size:]


def generate_requests(rng: Random) -> tuple[H2Connection, list[int]]:
    client = H2Connection(H2Configuration(normalize_outbound_headers=False, normalize_inbound_headers=False))
    client.initiate_connection()
    client.update_settings({SettingCodes.HEADER_TABLE_SIZE: rng.choice((0, 4096))})
    stream_ids = list(range(1, 2 * rng.randrange(1, 5), 2))
    for stream_id in stream_ids:
        large = [(b"x-large", b"\xfe" * 6000)] * (rng.random() < 0.05)
        client.send_headers(
            stream_id, REQUEST + generate_fields(rng) + large, priority_weight=None if large else rng.choice((None, 9))
        )
    for stream_id in rng.choices(stream_ids, k=3):
        client.send_data(stream_id, rng.randbytes(rng.choice((0, 5, 9000))), pad_length=rng.choice((None, 0, 20)))
        client.ping(bytes(8))
    for stream_id in stream_ids:
        if rng.random() < 0.5:
            client.end_stream(stream_id)
        else:
            client.send_headers(stream_id, [(b"sum", b"1")], end_stream=True)
    return client, stream_ids


def receive_with_h2(connection: H2Connection, data: bytes, heads: dict[int, bytes], bodies: dict[int, bytes]) -> None:
    for event in connection.receive_data(data):
        if isinstance(event, events.RequestReceived | events.ResponseReceived | events.TrailersReceived):
            heads[event.stream_id] = heads.get(event.stream_id, b"") + to_lines(event.headers)
            bodies.setdefault(event.stream_id, b"")
        elif isinstance(event, events.DataReceived):
            bodies[event.stream_id] += event.data
            connection.acknowledge_received_data(event.flow_controlled_length, event.stream_id)


def create_h2_server() -> H2Connection:
    config = H2Configuration(client_side=False, normalize_inbound_headers=False, validate_inbound_headers=False)
    server = H2Connection(config)
    server.initiate_connection()
    return server


def test_http2_session_matches_h2_and_obeys_its_windows() -> None:
    rng = Random(SEED)
    for _ in range(ROUNDS):
        (client, stream_ids), ours = generate_requests(rng), Recorder()
        data, heads, bodies = client.data_to_send(), {}, {}
        receive_with_h2(create_h2_server(), data, heads, bodies)
        ours.receive_in_chunks(rng, data)
        assert (ours.heads, ours.bodies, ours.ended) == (heads, bodies, stream_ids)
        sent_heads, sent_bodies = {}, {}
        for stream_id in stream_ids:
            head = sent_heads[stream_id] = b"\r\n:status: 200" + to_lines(generate_fields(rng))
            body = sent_bodies[stream_id] = rng.randbytes(rng.choice((0, 10, 16384, 100_000)))
            if rng.random() < 0.5:
                ours.session.send_message(stream_id, head[2:], body)
            else:
                ours.session.send_headers(stream_id, head[2:], is_end=False)
                ours.session.send_data(stream_id, body, b"sum: 2")
                sent_heads[stream_id] += b"\r\nsum: 2"
        heads, bodies = {}, {}
        while data := ours.session.take_output():
            receive_with_h2(client, data, heads, bodies)
            ours.receive_in_chunks(rng, client.data_to_send())
        assert (heads, bodies) == (sent_heads, sent_bodies)
        assert (client.open_outbound_streams, ours.session.streams) == (0, {})


def test_mutated_frames_are_rejected_or_parsed_as_h2_parses_them() -> None:
    rng = Random(SEED)
    compared = 0
    for _ in range(ROUNDS * 3):
        data = PREFACE + mutate(
            rng, generate_requests(rng)[0].data_to_send()[len(PREFACE) :][: rng.choice((300, 99999))]
        )
        ours, heads, bodies = Recorder(), {}, {}
        try:
            ours.receive_in_chunks(rng, data)
        except Http2Error:
            continue
        try:
            receive_with_h2(create_h2_server(), data, heads, bodies)
        except H2Error, KeyError:  # h2 raises KeyError for PRIORITY_UPDATE and ORIGIN frames.
            continue
        assert {key: ours.bodies[key] for key in ours.ended} == {key: bodies.get(key) for key in ours.ended}, data
        compared += 1
    assert compared > ROUNDS / 2


def test_random_frames_raise_only_connection_errors() -> None:
    rng = Random(SEED)
    payloads = (b"", bytes(4), b"\0\0\0\1", b"\x7f\xff\xff\xff", bytes(5), b"\0\4\0\0\0\0", bytes(8), b"\x82\x86\x84")
    for _ in range(ROUNDS * 30):
        ours = Recorder()
        ours.session.receive(PREFACE + frame(SETTINGS, 0, 0) + frame(1, 4, 1, payloads[-1]), 0.0)
        ours.session.send_data(1, bytes(70_000))
        try:
            for _ in range(10):
                flags = rng.choice((0, 1, 4, 5, 8, 36))
                ours.session.receive(frame(rng.randrange(11), flags, rng.randrange(4), rng.choice(payloads)), 0.0)
        except Http2Error:
            assert ours.session.is_going_away


def test_each_accepted_http2_request_translates_to_exactly_one_valid_http1_request() -> None:
    rng = Random(SEED)
    accepted = 0
    for _ in range(ROUNDS * 20):
        fields = [*REQUEST, (b"accept", b"*/*")]
        index = rng.randrange(len(fields))
        odd = rng.choice((fields[index][0], *ODD_NAMES)), rng.choice(ODD_VALUES)
        fields[index : index + rng.randrange(2)] = [odd]
        lines = HpackDecoder(HEAD_BYTES_MAX).decode(hpack.Encoder().encode(fields))
        try:
            request = RequestHeadParser().parse(lines, is_end=True)
        except MalformedMessage, BadRequest:
            continue
        accepted += 1
        server = h11.Connection(h11.SERVER)
        server.receive_data(serialize_request_headers(request, b"\r\nhost: " + request.known[b"host"], b""))
        head = server.next_event()
        assert isinstance(server.next_event(), h11.EndOfMessage), fields
        assert not server.trailing_data[0], fields
        assert set(head.headers) <= {
            *strip_values(fields),
            (b"host", request.known[b"host"]),
            (b"content-length", b"0"),
        }, fields
        assert {(b":method", head.method), (b":path", head.target)} <= set(fields)
    assert accepted


def test_huffman_decoder_matches_library_on_every_symbol_and_ending() -> None:
    rng, encoder = Random(SEED), HuffmanEncoder(REQUEST_CODES, REQUEST_CODES_LENGTH)
    texts = [encoder.encode(b"a" * count + bytes([byte]) + b"/") for byte in range(256) for count in range(8)]
    texts += [encoder.encode(b"a" * count) + bytes([byte]) for byte in range(256) for count in range(9)]
    texts += [encoder.encode(b"a" * count) + b"\xff" * extra for count in range(1, 9) for extra in range(6)]
    texts += [rng.randbytes(rng.choice((2, 3, 20, 2000))) for _ in range(ROUNDS * 20)]
    for text in texts:
        try:
            expected = decode_huffman(text)
        except hpack.HPACKError:
            with pytest.raises((HpackError, KeyError)):
                _decode_huffman(text)
        else:
            assert _decode_huffman(text) == expected
