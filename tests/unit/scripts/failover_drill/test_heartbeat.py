"""Detection of a cluster node's presence and loss from its MQTT heartbeats."""

import json

import pytest

from scripts.failover_drill.heartbeat import PresenceWatch


def presence(boot_id: str = "first", seq: int | None = 1, online: bool = True) -> bytes:
    return json.dumps({"boot_id": boot_id, "seq": seq, "epoch": 0, "online": online}).encode()


def test_peer_that_was_never_seen_is_not_reported_lost() -> None:
    watch = PresenceWatch(timeout=1.0)
    assert watch.check(now=100.0) is None
    assert not watch.seen


def test_heartbeat_timeout_is_reported_once() -> None:
    watch = PresenceWatch(timeout=1.0)
    assert watch.receive(presence(), False, now=10.0) is None
    assert watch.seen
    assert watch.check(now=11.0) is None
    assert watch.check(now=11.5) == "no heartbeat for 1.5 s"
    assert watch.check(now=20.0) is None


def test_heartbeats_keep_the_peer_alive() -> None:
    watch = PresenceWatch(timeout=1.0)
    for beat in range(20):
        watch.receive(presence(seq=beat), False, now=beat * 0.9)
        assert watch.check(now=beat * 0.9 + 0.8) is None


def test_last_will_is_distinguished_from_a_clean_shutdown() -> None:
    for sequence, reason in ((None, "its MQTT last will arrived"), (7, "it left the cluster")):
        watch = PresenceWatch(timeout=1.0)
        watch.receive(presence(), False, now=0.0)
        assert watch.receive(presence(seq=sequence, online=False), False, now=0.1) == reason


def test_messages_from_an_earlier_boot_are_ignored() -> None:
    watch = PresenceWatch(timeout=1.0)
    watch.receive(presence("earlier"), True, now=0.0)
    assert not watch.seen
    watch.receive(presence("first"), False, now=0.1)
    assert watch.receive(presence("earlier", None, online=False), False, now=0.2) is None
    assert watch.receive(presence("first", None, online=False), False, now=0.3) is not None


@pytest.mark.parametrize("payload", [b"", b"{", b"[]", b"7", b"{}", b"\xff", b'{"boot_id": 1, "seq": 2}'])
def test_malformed_payload_is_ignored(payload: bytes) -> None:
    watch = PresenceWatch(timeout=1.0)
    assert watch.receive(payload, False, now=0.0) is None
    assert not watch.seen
