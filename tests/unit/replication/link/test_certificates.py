"""Self-signed link certificates: each array trusts exactly the certificates in its ``ca_file``."""

import datetime
import ssl
from pathlib import Path
from types import SimpleNamespace

import pytest

from target.network import certificates
from target.network.key_pair import KeyPair
from target.replication.link.tls import LinkTls, TlsStream, generate_certificate


def load(folder: Path, own: KeyPair, *trusted: KeyPair) -> LinkTls:
    texts = {"own.pem": own.certificate, "own.key": own.private_key}
    texts["peer.pem"] = "".join(each.certificate for each in trusted)
    for name, text in texts.items():
        (folder / name).write_text(text)
    return LinkTls.from_files(*(str(folder / name) for name in texts))


def shake_hands(dialer: LinkTls, listener: LinkTls) -> tuple[TlsStream, TlsStream]:
    ends = TlsStream(dialer, is_dialer=True), TlsStream(listener, is_dialer=False)
    for sender, receiver in (ends, ends[::-1]) * 2:
        sender.try_handshake()
        receiver.receive_data(sender.encrypt())
    return ends


def test_old_and_new_certificate_are_both_accepted_while_pinned(tmp_path: Path) -> None:
    listener = generate_certificate("b")
    old = generate_certificate("a")
    new = generate_certificate("a")
    for dialer in (old, new):
        client, server = shake_hands(load(tmp_path, dialer, listener), load(tmp_path, listener, old, new))
        assert client.find_mismatch("b") is None and server.find_mismatch("a") is None


def test_certificate_that_is_not_pinned_is_rejected(tmp_path: Path) -> None:
    listener = generate_certificate("b")
    old = generate_certificate("a")
    new = generate_certificate("a")
    with pytest.raises(ssl.SSLCertVerificationError):
        shake_hands(load(tmp_path, old, listener), load(tmp_path, listener, new))


def test_certificate_from_a_clock_in_2012_is_valid(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    listener = generate_certificate("b")
    clock = SimpleNamespace(now=lambda zone: datetime.datetime(2012, 1, 1, tzinfo=zone))
    monkeypatch.setattr(certificates, "datetime", SimpleNamespace(datetime=clock, UTC=datetime.UTC))
    dialer = generate_certificate("a")
    _, server = shake_hands(load(tmp_path, dialer, listener), load(tmp_path, listener, dialer))
    assert server.find_mismatch("a") is None
