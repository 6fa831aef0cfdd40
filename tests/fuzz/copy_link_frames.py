"""Frames that an unauthenticated client or a faulty peer might send to the replication link port."""

import json
import random

from storage_model.protocol.hello_frames import AdvertisedPair, Hello
from storage_model.protocol.link_frames import Answer, Frame, FrameType, encode_parts
from tests.fuzz.chance import content, damaged, number

SERIAL, PEER_SERIAL = "30097", "30096"  # the array with the higher serial number listens
LDEV = 60


def hello(chance: random.Random, size_bytes: int) -> Frame:
    """Return a HELLO frame, which is valid half of the time."""
    advertised = AdvertisedPair("paired", LDEV, size_bytes, 512, True)
    if chance.random() < 0.5:
        return Hello(PEER_SERIAL, SERIAL, (advertised,), identity="fuzz").to_frame()
    advertised = AdvertisedPair(
        chance.choice(("paired", "", "x" * 300)), number(chance, 16, LDEV), number(chance, 64, size_bytes),
        chance.choice((512, 0, 4096)), chance.random() < 0.5,
    )  # fmt: skip
    made = Hello(
        chance.choice((PEER_SERIAL, SERIAL, "", "99999")), chance.choice((SERIAL, PEER_SERIAL, "1")),
        (advertised,) * chance.choice((0, 1, 2, 300)), chance.choice(((1,), (), (0, 2), (1, 1, 1))),
        chance.choice(("fuzz", "", "another")),
    )  # fmt: skip
    return made.to_frame()


def frame(chance: random.Random, size_bytes: int) -> Frame:
    """Return a frame of a random type with nearly valid fields."""
    kind = chance.choice(list(FrameType))
    payload = chance.choice(
        (
            b"", content(chance, chance.choice((1, 12, 512, 65536))), b"{}", b"[" * 500,
            json.dumps({"verb": chance.randrange(8), "epoch": number(chance, 32)}).encode(),
            encode_parts(b"{}", content(chance, 12), content(chance, 12)),
            encode_parts(content(chance, 60), b"", b""),
        )
    )  # fmt: skip
    return Frame(
        kind,
        pair=chance.choice((LDEV, LDEV, number(chance, 16))),
        request=number(chance, 32),
        epoch=number(chance, 8),
        offset_bytes=chance.choice((0, 512, number(chance, 64, size_bytes))),
        length_bytes=chance.choice((0, 512, number(chance, 32, size_bytes))),
        flags=chance.choice((0, 0, 1, 2, 3, *Answer, 255)),
        payload=payload,
    )


def link_bytes(chance: random.Random, size_bytes: int) -> bytes:
    """Return the bytes that one side of a connection sends; a quarter of the results are corrupted."""
    frames = [hello(chance, size_bytes)] if chance.random() < 0.9 else []
    frames += [frame(chance, size_bytes) for _ in range(chance.choice((0, 1, 5, 20)))]
    data = b"".join(bytes(part) for one in frames for part in one.encode())
    return damaged(chance, data) if chance.random() < 0.25 else data
