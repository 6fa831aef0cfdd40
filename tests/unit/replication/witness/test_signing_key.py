"""A record at the witness counts only under its own key, and only if one of the two arrays has signed it."""

import pytest

from target.replication.witness.signing_key import SigningKey

pytestmark = pytest.mark.sample("one case")

OWN = SigningKey(b"own")
PEER = SigningKey(b"peer")
ARRAYS = OWN.identity, PEER.identity


def test_record_of_the_peer_is_verified_with_its_identity_alone() -> None:
    assert OWN.verify("key", PEER.sign("key", "two words"), ARRAYS) == "two words"


@pytest.mark.parametrize(
    "value",
    [
        "",
        "1",
        "1 ä",
        "1 AAAA",
        "2" + PEER.sign("key", "1").removeprefix("1"),
        PEER.sign("another key", "1"),
        SigningKey(b"replaced peer").sign("key", "1"),
    ],
    ids=["empty", "unsigned", "not base64", "short", "changed", "moved", "third array"],
)
def test_false_record_is_rejected(value: str) -> None:
    assert OWN.verify("key", value, ARRAYS) is None
