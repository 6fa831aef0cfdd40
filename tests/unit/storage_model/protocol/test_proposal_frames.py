"""Payloads of the commit protocol: proposals, dirty bitmaps and requests."""

from contextlib import suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from storage_model.errors import RemoteProtocolError
from storage_model.pair.record import PairEpoch
from storage_model.pair.request import PairRequest
from storage_model.pair.states import PairState, PairVerb
from storage_model.protocol.link_frames import encode_parts
from storage_model.protocol.proposal_frames import (
    Proposal,
    decode_dirty_bitmaps,
    decode_request,
    encode_dirty_bitmaps,
    encode_request,
)

BEFORE = {"log": PairEpoch(3, "30095", PairState.PAIR), "data": PairEpoch(9, "30095", PairState.PAIR)}
AFTER = {name: PairEpoch(value.epoch + 1, "30095", PairState.PSUS, group="db") for name, value in BEFORE.items()}
BITMAPS = {"data": b"d" * 70, "log": b""}


def test_proposal_bitmaps_and_request_round_trip() -> None:
    proposal = Proposal(AFTER, BEFORE, BITMAPS)
    assert Proposal.decode(proposal.encode()) == proposal
    assert decode_dirty_bitmaps(encode_dirty_bitmaps(BITMAPS), AFTER) == BITMAPS
    request = PairRequest(PairVerb.SWAP_RESYNC, "30096", group=True)
    assert decode_request(encode_request(request, ["log"])) == (request, frozenset({"log"}))


@pytest.mark.parametrize(
    "payload",
    [
        b"",
        encode_parts(b"{}"),
        encode_parts(b"[]", b""),
        encode_parts(b'{"data": 1}', b""),
        encode_parts(b'{"data": [{}]}', b""),
        encode_parts(b'{"data": [{}, {}]}', b""),
        Proposal(AFTER, BEFORE, BITMAPS).encode()[:-1],
        Proposal(AFTER, BEFORE, BITMAPS).encode() + encode_parts(b"one too many"),
    ],
)
def test_malformed_proposal_is_a_protocol_error(payload: bytes) -> None:
    with pytest.raises(RemoteProtocolError):
        Proposal.decode(payload)


@given(st.binary(max_size=80) | st.lists(st.binary(max_size=20), max_size=3).map(lambda parts: encode_parts(*parts)))
def test_random_payload_decodes_or_is_a_protocol_error(payload: bytes) -> None:
    for decode in (Proposal.decode, decode_request, lambda data: decode_dirty_bitmaps(data, AFTER)):
        with suppress(RemoteProtocolError):
            decode(payload)
