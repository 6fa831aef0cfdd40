"""The JSON payloads of HELLO, the first frame in each direction, and of PAIRS, which announces changed pairs.

The link uses the highest protocol version that both arrays support. The receiver ignores unknown fields. Features that
it must support are listed in ``required``.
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

VERSIONS = (3,)
"""The supported protocol versions. Consecutive releases must overlap, because sites are upgraded one at a time."""
MAX_HELLO_LENGTH = 3 << 19
"""The HELLO size limit, which bounds the memory an unauthenticated client can tie up. 4096 pairs fit."""
STRETCHED_FEATURE = "stretched"
"""Required feature: support for the frames of stretched pairs."""
PROBE_FEATURE = "probe"
"""Required feature: the connection only tests the settings. It is closed after the handshake, and replaces no other."""
ANY_BLANK_ARRAY = ""
"""The expected identity of a peer that is being replaced: any array that has no pair records is accepted."""
FEATURES = frozenset({STRETCHED_FEATURE, PROBE_FEATURE})


@dataclass(frozen=True, slots=True)
class AdvertisedPair:
    """The description of one configured pair that an array sends to its peer in a HELLO or PAIRS frame.

    ``ldev`` is the sender's number for its volume, and ``volume_id`` is that volume's own identity, outside the pair.
    The other fields are the pair's settings. ``group`` is the consistency group's name. ``fence`` is the fence
    level for a newly created pair. ``stretched`` means active/active: hosts write at both arrays. ``leased`` means that
    reads are served under a lease, without confirmation from the peer. ``physical`` is the physical block length in
    bytes, or 0 if it equals ``block_length``.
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
    thin: bool = True
    physical: int = 0

    def to_json(self) -> dict[str, object]:
        """Return the JSON object that represents this pair in HELLO and PAIRS."""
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
            **({} if self.thin else {"thin": False}),
            **({"physical": self.physical} if self.physical else {}),
        }

    @classmethod
    def from_json(cls, document: dict[str, Any]) -> "AdvertisedPair":
        """Decode the result of :meth:`to_json`. Raises KeyError, TypeError, ValueError or OverflowError."""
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
            bool(document.get("thin", True)),
            int(document.get("physical", 0)),
        )


@dataclass(frozen=True, slots=True)
class Hello:
    """The first frame of a connection: the sender's serial number, its expected peer, and its pairs.

    ``identity`` is generated randomly when an array's metadata is created. It therefore differs for an array that lost
    its metadata, or for a second array with the same serial number.
    """

    serial: str
    peer_serial: str
    pairs: tuple[AdvertisedPair, ...]
    versions: tuple[int, ...] = VERSIONS
    identity: str = ""
    required: tuple[str, ...] = ()
    generation: Generation = field(default=Generation())
    peer_identity: str | None = None
    """The identity that the receiver must have, or None if the sender accepts any."""
    created_pairs: tuple[str, ...] = ()
    """The names of the pairs that exist, or have existed, according to the sender's records."""
    is_blank: bool = False
    """True if the sender has no record of any pair, so that it can replace a lost array."""
    retired_peers: tuple[str, ...] = ()
    """The identities of the sender's former peers, which were replaced and are never accepted again."""

    def accepts(self, other: "Hello") -> bool:
        """Return True if the sender of this HELLO accepts the sender of ``other`` as its peer."""
        is_replacement = self.peer_identity == ANY_BLANK_ARRAY and other.is_blank
        is_expected = is_replacement or self.peer_identity in (None, other.identity)
        return is_expected and other.identity not in self.retired_peers

    def to_frame(self) -> Frame:
        """Encode the HELLO as a frame."""
        document = {
            "versions": self.versions,
            "serial": self.serial,
            "peer": self.peer_serial,
            "identity": self.identity,
            "required": self.required,
            "counts": [self.generation.own, self.generation.peer],
            "pairs": [pair.to_json() for pair in self.pairs],
            "peer_identity": self.peer_identity,
            "created_pairs": self.created_pairs,
            "is_blank": self.is_blank,
            "retired_peers": self.retired_peers,
        }
        return Frame(FrameType.HELLO, payload=json.dumps(document).encode())

    @classmethod
    def decode(cls, payload: Buffer) -> "Hello":
        """Decode a HELLO payload. Raises RemoteProtocolError."""
        document = decode_json(payload)
        versions: tuple[int, ...] = VERSIONS
        try:
            versions = tuple(int(version) for version in document["versions"])
            own, peer = document["counts"]
            return cls(
                str(document["serial"]),
                str(document["peer"]),
                tuple(AdvertisedPair.from_json(pair) for pair in document["pairs"]),
                versions,
                str(document["identity"]),
                tuple(str(feature) for feature in document["required"]),
                Generation(int(own), int(peer)),
                None if (expected := document.get("peer_identity")) is None else str(expected),
                tuple(str(name) for name in document.get("created_pairs", ())),
                is_blank=bool(document.get("is_blank")),
                retired_peers=tuple(str(identity) for identity in document.get("retired_peers", ())),
            )
        # OverflowError: JSON Infinity.
        except (KeyError, TypeError, ValueError, AttributeError, OverflowError) as error:
            negotiate_version(VERSIONS, versions)  # another version's HELLO may have other fields
            raise RemoteProtocolError(f"HELLO cannot be read: {error!r}", 0) from None


def negotiate_version(local: tuple[int, ...], peer: tuple[int, ...]) -> int:
    """Return the highest protocol version that both arrays support. Raises RemoteProtocolError if there is none."""
    common = set(local) & set(peer)
    if not common:
        raise RemoteProtocolError(
            f"no common version of the link protocol: the peer supports {list(peer[:8])}, this array {list(local)};"
            " install the same release of pairvol at both sites",
            0,
        )
    return max(common)


def pairs_frame(pairs: Iterable[AdvertisedPair], changed: Iterable[str]) -> Frame:
    """Build a PAIRS frame with all current pairs and the names of those that were added, removed or modified."""
    document = {"pairs": [pair.to_json() for pair in pairs], "changed": list(changed)}
    return Frame(FrameType.PAIRS, payload=json.dumps(document).encode())


def decode_pairs(payload: Buffer) -> tuple[list[AdvertisedPair], frozenset[str]]:
    """Decode a PAIRS payload into (all pairs, names of the changed pairs). Raises RemoteProtocolError."""
    document = decode_json(payload)
    try:
        pairs = [AdvertisedPair.from_json(pair) for pair in document["pairs"]]
        return pairs, frozenset(map(str, document["changed"]))
    except (KeyError, TypeError, ValueError, OverflowError) as error:
        raise RemoteProtocolError(f"PAIRS cannot be read: {error!r}", 0) from None
