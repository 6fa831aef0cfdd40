"""The configuration that a joining site accepts from the issuer of its token."""

from unittest.mock import AsyncMock

import pytest

from storage_model.errors import UserError
from storage_model.options.address import Address
from storage_model.options.token import JoinToken
from target.management.setup import exchange
from target.management.setup.site_directory import SetupRecord
from target.network.key_pair import KeyPair


@pytest.mark.parametrize(
    ("drop_ins", "secrets"),
    [
        ({"volume-db": {"volumes": [{"name": "db", "file": "/srv/other.img"}]}}, {}),
        ({"witness": {"witness": {"password_file": "secrets/admin.chap"}}}, {}),
        ({"link": {"remote_copy": {"peer": "192.0.2.9:3262"}}}, {}),
        ({"link": {}}, {}),
        ({"witness-2": {"witness": {}}}, {}),
        ({"site": {"array": {"site": "rome"}}}, {}),
        ({"hosts": {"http": {"listen": "192.0.2.2:80"}}}, {}),
        ({}, {"link.key": ""}),
    ],
)
async def test_issuer_cannot_name_files_or_change_settings_of_the_joining_site(
    drop_ins: dict, secrets: dict, monkeypatch: pytest.MonkeyPatch
) -> None:
    reply = {"drop_ins": drop_ins, "secrets": secrets, "certificate": ""}
    monkeypatch.setattr(exchange, "send_request", AsyncMock(return_value=reply))
    token = JoinToken("berlin", Address("192.0.2.1", 3262), bytes(16), "30097", 0, False, bytes(12))
    with pytest.raises(UserError, match="which only this site may set"):
        await exchange.redeem(token, "paris", KeyPair("", ""), SetupRecord("192.0.2.2:3262"))
