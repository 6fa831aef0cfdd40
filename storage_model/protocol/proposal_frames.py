"""Payloads of REQUEST and PROPOSE, for the two-phase commit of pair epochs (``storage_model.pair.agreement``).

PROPOSE: a JSON object of pair name -> [proposed epoch, preceding committed epoch], then each pair's dirty bitmap in
name order. Its answer: the voter's dirty bitmaps in name order.

REQUEST: a JSON list of the PairRequest and the names of the pairs whose S-VOL has accepted writes of its own.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace

from storage_model.errors import RemoteProtocolError
from storage_model.formats import encode_json
from storage_model.pair.agreement import MAX_GROUP_PAIRS, EpochsByPair, lock_order
from storage_model.pair.record import PairEpoch
from storage_model.pair.request import PairRequest
from storage_model.protocol.link_frames import decode_parts, decode_payload, encode_parts
from storage_model.volume import Buffer


@dataclass(frozen=True, slots=True)
class Proposal:
    """A PROPOSE payload. By pair name: proposed epochs, preceding committed epochs, and packed dirty bitmaps."""

    epochs: EpochsByPair
    previous: EpochsByPair
    dirty_bitmaps: Mapping[str, bytes]

    def encode(self) -> bytes:
        """Encode the proposal as a frame's payload."""
        names = lock_order(self.epochs)
        document = {name: (self.epochs[name], self.previous[name]) for name in names}
        return encode_parts(encode_json(document), *(self.dirty_bitmaps[name] for name in names))

    @classmethod
    def decode(cls, payload: Buffer) -> Proposal:
        """Decode a PROPOSE payload. Raises RemoteProtocolError."""
        document, *bitmaps = decode_parts(payload, None) or [b""]
        label = "the peer's proposal of a pair state change"
        epochs = decode_payload(dict[str, tuple[PairEpoch, PairEpoch]], document, label)

        names = lock_order(epochs)
        if not 0 < len(names) == len(bitmaps) <= MAX_GROUP_PAIRS:
            raise RemoteProtocolError(
                f"invalid PROPOSE: {len(names)} pairs, {len(bitmaps)} dirty bitmaps; expected 1 to {MAX_GROUP_PAIRS}"
                " pairs with one bitmap each",
                0,
            )

        proposed = {name: epochs[name][0] for name in names}
        previous = {name: epochs[name][1] for name in names}
        return cls(proposed, previous, dict(zip(names, bitmaps, strict=True)))


def encode_dirty_bitmaps(bitmaps: Mapping[str, bytes]) -> bytes:
    """Encode the voter's dirty bitmaps, keyed by pair name, as the answer to PROPOSE."""
    return encode_parts(*(bitmaps[name] for name in lock_order(bitmaps)))


def decode_dirty_bitmaps(payload: Buffer, names: Collection[str]) -> dict[str, bytes]:
    """Decode the answer to PROPOSE into a dirty bitmap for each of ``names``. Raises RemoteProtocolError."""
    return dict(zip(lock_order(names), decode_parts(payload, len(names)), strict=True))


def encode_request(request: PairRequest, written: Collection[str]) -> bytes:
    """Encode a REQUEST payload. ``written`` names the pairs whose S-VOL has accepted writes of its own."""
    forwarded = replace(request, arbiter="", size_bytes=0, images=())  # only the array that commits it sets these
    return encode_json((forwarded, lock_order(written)))


def decode_request(payload: Buffer) -> tuple[PairRequest, frozenset[str]]:
    """Decode a REQUEST payload into the arguments of :func:`encode_request`. Raises RemoteProtocolError."""
    return decode_payload(tuple[PairRequest, frozenset[str]], payload, "the peer's pair request")
