"""Self-signed link certificates: each array trusts exactly the certificates in its ``ca_file``."""

import datetime
import ssl
from types import SimpleNamespace

import pytest

from target.network import certificates
from target.network.key_pair import KeyPair
from target.replication.link.tls import LinkTls, TlsStream, generate_certificate


def load(own: KeyPair, *trusted: KeyPair) -> LinkTls:
    return LinkTls.from_pem(own, "".join(each.certificate for each in trusted))


def shake_hands(dialer: LinkTls, listener: LinkTls) -> tuple[TlsStream, TlsStream]:
    ends = TlsStream(dialer, is_dialer=True), TlsStream(listener, is_dialer=False)
    for sender, receiver in (ends, ends[::-1]) * 2:
        sender.try_handshake()
        receiver.receive_data(sender.encrypt())
    return ends


def test_old_and_new_certificate_are_both_accepted_while_pinned() -> None:
    listener = generate_certificate("b")
    old = generate_certificate("a")
    new = generate_certificate("a")
    for dialer in (old, new):
        client, server = shake_hands(load(dialer, listener), load(listener, old, new))
        assert client.find_mismatch("b") is None and server.find_mismatch("a") is None


def test_certificate_that_is_not_pinned_is_rejected() -> None:
    listener = generate_certificate("b")
    old = generate_certificate("a")
    new = generate_certificate("a")
    with pytest.raises(ssl.SSLCertVerificationError):
        shake_hands(load(old, listener), load(listener, new))


def test_certificate_from_a_clock_in_2012_is_valid(monkeypatch: pytest.MonkeyPatch) -> None:
    listener = generate_certificate("b")
    clock = SimpleNamespace(now=lambda zone: datetime.datetime(2012, 1, 1, tzinfo=zone))
    monkeypatch.setattr(certificates, "datetime", SimpleNamespace(datetime=clock, UTC=datetime.UTC))
    dialer = generate_certificate("a")
    _, server = shake_hands(load(dialer, listener), load(listener, dialer))
    assert server.find_mismatch("a") is None
