"""The msgpack envelope is compared with msgspec's encoder and decoder, which nodes of version 0.1.0 use for frames."""

from __future__ import annotations

import tracemalloc
from contextlib import suppress
from typing import get_args

import msgpack
import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from swarmbus.kit.errors import Code, Details, InvalidArgument, Problem
from swarmbus.kit.wire import frames
from swarmbus.kit.wire.codec import BYTES_MAX, decode_frame, encode_frame
from tests.fuzz.values import ANYTHING, DAMAGES, SPOILS, damaged, spoiled, whole
from tests.support.seeds import limit_examples

KINDS = get_args(frames.Frame)
REFERENCE = msgspec.msgpack.Decoder(frames.Frame)
BOUNDARIES = (0, 1, 31, 32, 127, 128, 255, 256, 4096, 4097, 32 << 10, 65535, 65536, 65537)
"""Values and lengths at which the encoding, a field's limit, or the decoder's path changes."""
FIELDS = {
    msgspec.inspect.IntType: st.sampled_from([*BOUNDARIES, (1 << 31) - 1, 1 << 31, 1 << 32, (1 << 53) - 1, 1 << 53, -1])
    | st.sampled_from(Code),
    msgspec.inspect.StrType: st.text(max_size=8) | st.sampled_from(BOUNDARIES).map(lambda size: "a" * size),
    msgspec.inspect.BytesType: st.binary(max_size=8) | st.sampled_from(BOUNDARIES).map(bytes),
    msgspec.inspect.StructType: whole(Details),
}
FRAMES = {
    kind: st.builds(kind, *(FIELDS[type(field.type)] for field in msgspec.inspect.type_info(kind).fields))
    for kind in KINDS
}
RECORDED = {
    "95010102c40370656da56167656e74": frames.Hello(1, 2, b"pem", "agent"),
    "950201c40370656dcd1388ce00400000": frames.Welcome(1, b"pem", 5000, 4 << 20),
    "93030ea3627965": frames.Goaway(Code.UNAVAILABLE, "bye"),
    "9104": frames.Ping(),
    "920500": frames.Pong(),
    "9406a3612e62c400c40178": frames.CastFrame("a.b", b"", b"x"),
    "9207c4029190": frames.Batch(b"\x91\x90"),
    "971001a3612e62cd03e800c4016dc40178": frames.Request(1, "a.b", 1000, 0, b"m", b"x"),
    "931107c40178": frames.Reply(7, b"x"),
    "95120703a362616482a870726f626c656d739184a470617468a161a6726561736f6ea1"
    "62a576616c7565a0a468696e74a0b26c65616465725f6365727469666963617465c40163": frames.ErrorFrame(
        7, 3, "bad", Details(problems=(Problem(path="a", reason="b"),), leader_certificate=b"c")
    ),
    "931307c40178": frames.Item(7, b"x"),
    "921407": frames.End(7),
    "93150764": frames.Credit(7, 100),
    "9216cf001fffffffffffff": frames.Cancel((1 << 53) - 1),
}
"""Frames as version 0.1.0 encodes them, and the kinds and trailing fields that were added later."""


def assert_decoded_like_reference(data: bytes) -> None:
    expected = actual = None
    with suppress(ValueError, msgspec.MsgspecError):
        expected = REFERENCE.decode(data)
    with suppress(InvalidArgument):
        actual = decode_frame(data)
    if isinstance(actual, frames.Unknown):
        assert expected is None
        assert actual.kind not in {kind.__struct_config__.tag for kind in KINDS}
    else:
        assert actual == expected


def test_every_frame_kind_matches_recorded_bytes() -> None:
    assert {type(frame) for frame in RECORDED.values()} == set(KINDS)
    for recorded, frame in RECORDED.items():
        assert encode_frame(frame).hex() == recorded
        assert decode_frame(bytes.fromhex(recorded)) == frame


def test_pong_of_earlier_version_requests_no_pause() -> None:
    assert decode_frame(bytes.fromhex("9105")) == frames.Pong(pause_ms=0)


@pytest.mark.parametrize("kind", KINDS, ids=lambda kind: kind.__name__)
@settings(max_examples=limit_examples(60, ci=20))
@given(data=st.data())
def test_frame_encoding_and_decoding_match_msgspec(kind: type[frames.Frame], data: st.DataObject) -> None:
    frame = data.draw(FRAMES[kind])
    assert encode_frame(frame) == msgspec.msgpack.encode(frame)
    assert_decoded_like_reference(encode_frame(frame))


@settings(max_examples=limit_examples(300, ci=100))
@given(
    frame=st.sampled_from([*RECORDED.values(), frames.Reply(7, bytes(40_000))]),
    extra=st.lists(ANYTHING, max_size=3),
    spoils=SPOILS,
    damages=DAMAGES,
    cut=st.integers(0, 40),
)
def test_mutated_frame_is_accepted_or_rejected_exactly_as_by_msgspec(
    frame: frames.Frame, extra: list[object], spoils: list, damages: list, cut: int
) -> None:
    fields = msgpack.unpackb(encode_frame(frame))
    extended = msgpack.packb([*fields, *extra])
    assert decode_frame(extended) == frame
    for data in (
        msgpack.packb(spoiled(fields, spoils)),
        msgpack.packb(fields[: cut % 7]),
        damaged(extended, damages),
        extended[:cut],
        extended + b"\0",
    ):
        assert_decoded_like_reference(data)


@pytest.mark.parametrize(
    "fields",
    [[17, 7, "eA=="], [3, 0, b"bye"], [True, 1, 1], [4.0], [20, True], [20, 7.0], [18, 7, 3, "", {"leader": b"n"}]],
    ids=str,
)
def test_frame_decoder_rejects_field_with_similar_but_wrong_type(fields: list[object]) -> None:
    with pytest.raises(InvalidArgument):
        decode_frame(msgpack.packb(fields))


def test_frame_decoder_rejects_msgpack_extension_in_place_of_array() -> None:
    with pytest.raises(InvalidArgument):
        decode_frame(msgpack.packb(msgpack.ExtType(4, b"x")))


@given(kind=st.sampled_from([0, 8, 15, 23, 1 << 40]), fields=st.lists(ANYTHING | st.just("x" * 100), max_size=3))
def test_unknown_frame_kind_decodes_as_unknown_regardless_of_fields(kind: int, fields: list[object]) -> None:
    call = fields[0] if fields and type(fields[0]) is int and 0 < fields[0] < 1 << 53 else 0
    assert decode_frame(msgpack.packb([kind, *fields])) == frames.Unknown(kind=kind, id=call)


@pytest.mark.parametrize(
    "head", [b"\x92\x04", b"\x92\x14", b"\x92\x63", b"\x95\x12\x01\x01\xa0\x81\xa1x"], ids=bytes.hex
)
def test_decoding_frame_with_deeply_nested_arrays_uses_bounded_memory(head: bytes) -> None:
    tree = b"\x90"
    while len(tree) * 15 < BYTES_MAX:
        tree = b"\x9f" + tree * 15
    tracemalloc.start()
    try:
        with suppress(InvalidArgument):
            decode_frame(head + tree)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 8 * len(tree)
