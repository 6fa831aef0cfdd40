"""Frames that an unauthenticated client or a faulty peer might send to the replication link port."""

import json
import random

from storage_model.protocol.hello_frames import AdvertisedPair, Hello
from storage_model.protocol.link_frames import Answer, Frame, FrameType, encode_parts
from tests.campaigns.fuzz.chance import content, damaged, number

# the array with the higher serial number listens
SERIAL = "30097"
PEER_SERIAL = "30096"
LDEV = 60


def hello(rng: random.Random, size_bytes: int) -> Frame:
    """Return a HELLO frame, which is valid half of the time."""
    advertised = AdvertisedPair("paired", LDEV, size_bytes, 512, True, "fuzz")
    if rng.random() < 0.5:
        return Hello(PEER_SERIAL, SERIAL, (advertised,), identity="fuzz").to_frame()
    advertised = AdvertisedPair(
        rng.choice(("paired", "", "x" * 300)), number(rng, 16, LDEV), number(rng, 64, size_bytes),
        rng.choice((512, 0, 4096)), rng.random() < 0.5, "fuzz",
    )  # fmt: skip
    made = Hello(
        rng.choice((PEER_SERIAL, SERIAL, "", "99999")), rng.choice((SERIAL, PEER_SERIAL, "1")),
        (advertised,) * rng.choice((0, 1, 2, 300)), rng.choice(((1,), (), (0, 2), (1, 1, 1))),
        rng.choice(("fuzz", "", "another")),
    )  # fmt: skip
    return made.to_frame()


def frame(rng: random.Random, size_bytes: int) -> Frame:
    """Return a frame of a random type with nearly valid fields."""
    kind = rng.choice(list(FrameType))
    payload = rng.choice(
        (
            b"", content(rng, rng.choice((1, 12, 512, 65536))), b"{}", b"[" * 500,
            json.dumps({"verb": rng.randrange(8), "epoch": number(rng, 32)}).encode(),
            encode_parts(b"{}", content(rng, 12), content(rng, 12)),
            encode_parts(content(rng, 60), b"", b""),
        )
    )  # fmt: skip
    return Frame(
        kind,
        pair=rng.choice((LDEV, LDEV, number(rng, 16))),
        request=number(rng, 32),
        epoch=number(rng, 8),
        offset_bytes=rng.choice((0, 512, number(rng, 64, size_bytes))),
        length_bytes=rng.choice((0, 512, number(rng, 32, size_bytes))),
        flags=rng.choice((0, 0, 1, 2, 3, *Answer, 255)),
        payload=payload,
    )


def link_bytes(rng: random.Random, size_bytes: int) -> bytes:
    """Return the bytes that one side of a connection sends; a quarter of the results are corrupted."""
    frames = [hello(rng, size_bytes), Frame(FrameType.ACCEPT)] if rng.random() < 0.9 else []
    frames += [frame(rng, size_bytes) for _ in range(rng.choice((0, 1, 5, 20)))]
    data = b"".join(bytes(part) for one in frames for part in one.encode())
    return damaged(rng, data) if rng.random() < 0.25 else data
