"""The configuration that a joining site accepts from the issuer of its token."""

from dataclasses import replace
from pathlib import Path

import pytest

from storage_model.errors import UserError
from storage_model.options.address import Address
from storage_model.options.token import JoinToken
from target.catalog.catalog import Catalog, Creation, Host, VolumeEntry
from target.catalog.settings import VolumeSettings
from target.catalog.versions import CatalogVersion, Change
from target.catalog.witness import WitnessSettings
from target.configuration.site_record import DefaultStore, Setup, SiteRecord, Store, VolumeRecord
from target.management.setup.exchange import JoinReply
from target.network.key_pair import KeyPair

TOKEN = JoinToken("berlin", Address("192.0.2.1", 3262), bytes(16), "30097", 0, False, bytes(12))
RECORD = SiteRecord(Setup("paris", "30097", "iqn", (), Address("192.0.2.2", 3262), KeyPair("", "")))
REPLICA = VolumeRecord(VolumeSettings(0, 512), Store(), origin=Change(1, "a"))


def receive(**volumes: VolumeRecord) -> JoinReply:
    return JoinReply.from_json(JoinReply("", CatalogVersion(), volumes).as_json())


@pytest.mark.parametrize(
    "volume",
    [
        replace(REPLICA, store=Store(file="/srv/other.img")),
        replace(REPLICA, store=Store(nbd="nbd://a")),
        replace(REPLICA, origin=None),
    ],
)
def test_issuer_cannot_name_a_store_or_add_a_local_volume(volume: VolumeRecord) -> None:
    with pytest.raises(ValueError, match="only this site may define"):
        receive(db=volume)


async def test_name_of_a_volume_cannot_lead_out_of_the_default_store(tmp_path: Path) -> None:
    with pytest.raises(UserError, match="is not a name"):
        await receive(**{"../db": REPLICA}).choose_stores(RECORD, tmp_path, {})


async def test_replicas_get_unused_files_in_the_default_store_unless_the_operator_has_chosen(tmp_path: Path) -> None:
    record = replace(RECORD, default_store=DefaultStore(str(tmp_path)))
    (tmp_path / "old.img").write_text("the data of an earlier installation")
    reply = receive(db=REPLICA, log=REPLICA, old=REPLICA)
    stores = await reply.choose_stores(record, tmp_path / "state", {"log": "/dev/vg0/log"})
    assert {name: each.store.file for name, each in reply.apply_to(record, TOKEN, stores).volumes.items()} == {
        "db": f"{tmp_path}/db.img",
        "log": "/dev/vg0/log",
        "old": f"{tmp_path}/old.2.img",
    }


@pytest.mark.parametrize(
    "catalog",
    [
        Catalog(volumes={"/srv/db": VolumeEntry(REPLICA.settings, Creation("30096"))}),
        Catalog(hosts={"iqn.2026-11.org.example:a": Host(addresses=("nowhere",))}),
        Catalog(witness=WitnessSettings(("nowhere",))),
    ],
)
async def test_catalog_with_a_value_that_no_command_accepts_is_refused(catalog: Catalog, tmp_path: Path) -> None:
    reply = JoinReply("", CatalogVersion().commit(catalog, "a"), {})
    with pytest.raises(UserError):
        await reply.choose_stores(RECORD, tmp_path, {})
