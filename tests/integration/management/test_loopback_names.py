"""A name that leads only to loopback causes a warning, and a finding only if another machine needs it."""

import asyncio
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from storage_model.options.address import Address
from storage_model.process.listening_sockets import ListeningSockets, Purpose
from target.cli.main import main
from target.cli.systemd import WITNESS_SERVICE
from target.configuration.site_record import PeerRecord
from target.health.unavailable_addresses import list_unavailable_addresses
from target.state.site_files import SiteFiles
from tests.support.managed_sites import ManagedSite
from tests.support.name_server import NAME, serve_name

pytestmark = pytest.mark.sample("none")

PROBLEM = f"resolves {NAME} only to the loopback address 127.0.1.1"


@pytest.fixture(autouse=True)
def name_on_loopback() -> Iterator[None]:
    with serve_name() as server:
        server.addresses = ["127.0.1.1"]
        yield


def configure_site(directory: Path, host: str, peer: str) -> Mock:
    """Return the configuration of a site at ``host`` that is joined to one at ``peer``."""
    site = ManagedSite(directory, "berlin", host=host)
    site.init()
    setup = SiteFiles(site.state).load_record().setup
    assert setup is not None
    return Mock(setup=replace(setup, peer=PeerRecord("paris", Address(peer, 3262), ())))


@pytest.mark.parametrize("command", ["init berlin", "witness serve --systemd"])
@pytest.mark.parametrize("options", [NAME, "localhost", "127.0.1.1", f"{NAME} --listen 0.0.0.0"])
def test_setup_warns_only_about_a_listener_that_is_on_loopback_by_accident(
    command: str, options: str, tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(type(WITNESS_SERVICE), "check", Mock())
    monkeypatch.setattr(type(WITNESS_SERVICE), "start", Mock())
    monkeypatch.setattr("target.cli.commands.witness.configure_logging", Mock())

    assert main([*command.split(), f"--state-dir={tmp_path / 'state'}", "--address", *options.split()]) == 0

    error = capsys.readouterr().err
    assert PROBLEM in error if options == NAME else not error


@pytest.mark.parametrize(
    ("own", "peer", "is_reported"),
    [(NAME, "198.51.100.2", True), (NAME, "127.0.0.2", False), ("localhost", "198.51.100.2", False)],
)
@pytest.mark.parametrize("link", [NAME, "127.0.0.1"])
async def test_health_reports_the_name_of_a_portal_only_if_the_peer_is_another_machine(
    link: str, own: str, peer: str, is_reported: bool, tmp_path: Path
) -> None:
    config = configure_site(tmp_path, link, peer)

    sockets = ListeningSockets()
    with closing(await sockets.open(Purpose.PORTAL, Address(own, 0), asyncio.Protocol)):
        found = [PROBLEM in each.problem for each in list_unavailable_addresses(sockets, config)]
    assert found == ([True] if is_reported else [])


@pytest.mark.parametrize(
    ("purpose", "own", "is_reported"),
    [(Purpose.VAULT, NAME, True), (Purpose.VAULT, "localhost", False), (Purpose.PORTAL, NAME, False)],
)
async def test_health_reports_the_name_of_a_vault_although_that_has_no_peer(
    purpose: Purpose, own: str, is_reported: bool, tmp_path: Path
) -> None:
    config = Mock(setup=replace(configure_site(tmp_path, own, "198.51.100.2").setup, peer=None))

    sockets = ListeningSockets()
    with closing(await sockets.open(purpose, Address(own, 0), asyncio.Protocol)):
        found = [PROBLEM in each.problem for each in list_unavailable_addresses(sockets, config)]
    assert found == ([True] if is_reported else [])


async def test_health_reports_a_name_that_returns_to_loopback_while_the_site_runs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = configure_site(tmp_path, "127.0.0.1", "198.51.100.2")
    for module in ("process.listening_sockets", "options.address"):
        monkeypatch.setattr(f"storage_model.{module}.is_loopback", lambda host: host == "127.0.1.1")

    sockets = ListeningSockets()
    with serve_name() as server:
        server.addresses = ["127.0.0.2"]
        with closing(await sockets.open(Purpose.PORTAL, Address(NAME, 0), asyncio.Protocol)) as portal:
            assert not list(list_unavailable_addresses(sockets, config))
            await portal.try_bind()  # it waits for the lookup that health has started, which has the old address

            server.addresses = ["127.0.1.1"]
            await portal.try_bind()
            assert portal.find_error() is None
            assert [PROBLEM in each.problem for each in list_unavailable_addresses(sockets, config)] == [True]


async def test_health_advises_to_correct_a_name_whose_address_is_gone() -> None:
    sockets = ListeningSockets(can_wait=True)
    with serve_name() as server:
        server.addresses = ["198.51.100.1"]
        with closing(await sockets.open(Purpose.PORTAL, Address(NAME, 3260), asyncio.Protocol)):
            (found,) = list_unavailable_addresses(sockets, Mock(setup=None))
    assert "correct the name's address" in found.problem


@pytest.mark.parametrize(("second", "status"), [("127.0.0.2", 0), ("127.0.1.1", 2)], ids=["network", "loopback"])
def test_setup_skips_an_address_that_the_machine_lacks_unless_only_loopback_remains(
    second: str, status: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("storage_model.process.listening_sockets.is_loopback", lambda host: host == "127.0.1.1")
    with serve_name() as server:
        server.addresses = ["2001:db8::1", second]
        assert main(["init", "berlin", f"--state-dir={tmp_path / 'state'}", "--address", NAME]) == status
