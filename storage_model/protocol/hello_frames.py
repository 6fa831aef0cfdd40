"""What an array says of itself and its pairs: HELLO, the first frame either way, and PAIRS, when they change.

Both are in JSON. The highest version that both arrays have holds. A field that the receiver does not know is ignored;
what it must know is named in ``required``.
"""

import json
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any

from storage_model.errors import RemoteProtocolError
from storage_model.pair.generation import Generation
from storage_model.pair.states import FenceLevel
from storage_model.protocol.link_frames import Frame, FrameType, decode_json
from storage_model.volume import Buffer

VERSIONS = (1,)
"""That this array speaks. From one release to the next they overlap: the sites of a pair are upgraded one at a time."""
MAX_HELLO_LENGTH = 1 << 20
"""Bounds what a stranger can make this side hold; 4096 pairs take less."""
KEY_FEATURE = "key"
"""In ``required``: a proof of the common key, by both."""
STRETCHED_FEATURE = "stretched"
"""In ``required``: frames of stretched pairs."""
FEATURES = frozenset({KEY_FEATURE, STRETCHED_FEATURE})


@dataclass(frozen=True, slots=True)
class AdvertisedPair:
    """One pair in HELLO or PAIRS: what the two halves must have in common, and the LDEV by which frames name it.

    ``group`` is its consistency group, "" if it is alone. ``fence`` is the level that a new pair gets. ``medium`` is
    the identity of the volume by itself. ``stretched``: hosts write at both arrays.
    ``leased``: either reads without asking the other one.
    """

    name: str
    ldev: int
    size_bytes: int
    block_length: int
    quorum: bool
    group: str = ""
    fence: FenceLevel = FenceLevel.NEVER
    volume_id: str = ""
    stretched: bool = False
    leased: bool = False

    def to_json(self) -> dict[str, object]:
        """Encode the offer as the frames have it, in JSON."""
        return {
            "name": self.name,
            "ldev": self.ldev,
            "size_bytes": self.size_bytes,
            "block_length": self.block_length,
            "quorum": self.quorum,
            "group": self.group,
            "fence": self.fence.name,
            "medium": self.volume_id,
            **({"stretched": True} if self.stretched else {}),
            **({"leased": True} if self.leased else {}),
        }

    @classmethod
    def from_json(cls, document: dict[str, Any]) -> "AdvertisedPair":
        """Raises KeyError, TypeError, ValueError or OverflowError."""
        return cls(
            str(document["name"]),
            int(document["ldev"]),
            int(document["size_bytes"]),
            int(document["block_length"]),
            bool(document["quorum"]),
            str(document["group"]),
            FenceLevel[document["fence"]],
            str(document["medium"]),
            bool(document.get("stretched")),
            bool(document.get("leased")),
        )


@dataclass(frozen=True, slots=True)
class Hello:
    """The first frame: who is there, for whom, and with which pairs.

    ``identity`` is drawn once for an array's metadata: an array that lost them, or a second one with the same serial
    number, has another. ``nonce``: 32 random bytes in hexadecimal digits, with a common key.
    """

    serial: str
    peer_serial: str
    pairs: tuple[AdvertisedPair, ...]
    versions: tuple[int, ...] = VERSIONS
    identity: str = ""
    nonce: str = ""
    required: tuple[str, ...] = ()
    generation: Generation = field(default=Generation())

    def to_frame(self) -> Frame:
        """Encode the HELLO as a frame."""
        document = {
            "versions": self.versions,
            "serial": self.serial,
            "peer": self.peer_serial,
            "identity": self.identity,
            "nonce": self.nonce,
            "required": self.required,
            "counts": [self.generation.own, self.generation.peer],
            "pairs": [pair.to_json() for pair in self.pairs],
        }
        return Frame(FrameType.HELLO, payload=json.dumps(document).encode())

    @classmethod
    def decode(cls, payload: Buffer) -> "Hello":
        """From a HELLO's payload; raises RemoteProtocolError."""
        document = decode_json(payload)
        try:
            own, peer = document["counts"]
            return cls(
                str(document["serial"]),
                str(document["peer"]),
                tuple(AdvertisedPair.from_json(pair) for pair in document["pairs"]),
                tuple(int(version) for version in document["versions"]),
                str(document["identity"]),
                str(document["nonce"]),
                tuple(str(feature) for feature in document["required"]),
                Generation(int(own), int(peer)),
            )
        except (KeyError, TypeError, ValueError, AttributeError, OverflowError) as error:  # JSON here has Infinity
            raise RemoteProtocolError(f"HELLO cannot be read: {error!r}", 0) from None


def pairs_frame(offers: Iterable[AdvertisedPair], changed: Iterable[str]) -> Frame:
    """PAIRS: all that the array has now, as in its HELLO, and the names of those that have come, gone or changed."""
    document = {"pairs": [offer.to_json() for offer in offers], "changed": list(changed)}
    return Frame(FrameType.PAIRS, payload=json.dumps(document).encode())


def decode_pairs(payload: Buffer) -> tuple[list[AdvertisedPair], frozenset[str]]:
    """From the payload of PAIRS; raises RemoteProtocolError."""
    document = decode_json(payload)
    try:
        return [AdvertisedPair.from_json(offer) for offer in document["pairs"]], frozenset(
            map(str, document["changed"])
        )
    except (KeyError, TypeError, ValueError, OverflowError) as error:
        raise RemoteProtocolError(f"PAIRS cannot be read: {error!r}", 0) from None
