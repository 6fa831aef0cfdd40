"""Merging of drop-ins with a hand-written file, and the rendering of a configuration as a document."""

import tomllib
from typing import Any

import pytest

from storage_model.errors import UserError
from target.configuration.config import config_document, parse_config, parse_document
from target.configuration.drop_ins import label_drop_in_keys, merge_drop_ins
from target.harness.processes import ROOT

BASE = tomllib.loads("""
[array]
serial = "30095"
[remote_copy]
listen = "192.0.2.1:3262"
[discovery]
chap_secret_env = "CHAP"
[witness]
endpoints = ["http://192.0.2.9"]
user = "pairvol"
[[volumes]]
name = "db"
nbd = "nbd://192.0.2.5/db"
[[access]]
initiator = "*"
""")

EVERY_KEY = """
[array]
site = "berlin"
iqn = "iqn.2026-11.org.example:a"
serial = "30095"
state_dir = "/state"
copy_rate = "1536KiB"
allow_faults = true
[login]
HeaderDigest = "CRC32C"
DataDigest = "None"
InitialR2T = "Yes"
ImmediateData = "No"
MaxBurstLength = 4096
FirstBurstLength = 512
MaxRecvDataSegmentLength = 1024
MaxOutstandingR2T = 2
DefaultTime2Wait = 0
[[portal_groups]]
tag = 2
portals = ["[::1]:3260"]
alua = "standby"
redirect = "192.0.2.3:3260"
advertise = "192.0.2.4:3260"
[remote_copy]
listen = "192.0.2.1:3262"
peer = "192.0.2.2:3262"
peer_site = "paris"
peer_serial = "30096"
wait_for_peer = true
second_peer = "192.0.2.3:3262"
certificate_file = "/c"
private_key_file = "/k"
ca_file = "/ca"
[witness]
endpoints = ["https://192.0.2.9"]
user = "u"
password_file = "/p"
ca_file = "/ca"
certificate_file = "/c"
private_key_file = "/k"
[[volumes]]
name = "a"
size = "1G"
physical = 4096
quorum = true
pending = "create"
[[volumes]]
name = "b"
size = "1M"
memory = true
removable = true
vendor = "ACME"
product = "LUN"
revision = "7"
encrypted = true
[[volumes]]
name = "c"
nbd = "nbd://192.0.2.5/c"
write_protected = true
[[volumes]]
name = "d"
rbd = "pool/d"
ceph_conf = "/ceph.conf"
ceph_user = "u"
[[pairs]]
name = "a"
volume = "a"
copy_rate = "unlimited"
active_active = true
reads = "lease"
[[access]]
addresses = ["192.0.2.0/24"]
luns = [0]
read_only = true
near = false
chap_user = "u"
chap_secret_file = "/s"
mutual_user = "m"
mutual_secret_file = "/m"
[[access]]
volumes = []
admin = true
[discovery]
chap_user = "u"
chap_secret_file = "/s"
mutual_user = "m"
mutual_secret_file = "/m"
[events]
broker = "mqtts://u@192.0.2.7"
password_file = "/p"
ca_file = "/ca"
certificate_file = "/c"
private_key_file = "/k"
[http]
listen = "127.0.0.1:8080"
token_file = "/t"
other = "http://192.0.2.2:8080"
hosts = ["a.example.org"]
"""


def merged(**drop_in: Any) -> dict[str, Any]:
    return merge_drop_ins(BASE, {"test": drop_in}, "/state")


def test_drop_in_replaces_keys_and_the_keys_that_they_exclude() -> None:
    link = merged(remote_copy={"ca_file": "secrets/ca"})["remote_copy"]
    assert link == {"listen": "192.0.2.1:3262", "ca_file": "/state/secrets/ca"}
    assert merged(discovery={"chap_secret_file": "chap"})["discovery"] == {"chap_secret_file": "/state/chap"}
    assert merged(volumes=[{"name": "db", "file": "db.img"}])["volumes"] == [{"name": "db", "file": "db.img"}]
    assert merged(witness={"endpoints": ["http://192.0.2.10"]})["witness"] == {"endpoints": ["http://192.0.2.10"]}


def test_overlay_does_not_revive_a_removed_volume() -> None:
    assert merged(volumes=[{"name": "log", "size": "2MiB", "overlay": True}]) == BASE


def test_rules_of_drop_ins_come_first() -> None:
    assert merged(access=[{"initiator": "iqn.a"}])["access"] == [{"initiator": "iqn.a"}, {"initiator": "*"}]


@pytest.mark.parametrize("drop_in", [{"volumes": [{}]}, {"volumes": 1}, {"array": 1}, {"access": "x"}])
def test_malformed_drop_in_is_named_in_the_error(drop_in: dict[str, Any]) -> None:
    with pytest.raises(UserError, match=r"/state/config\.d/test\.toml"):
        merged(**drop_in)


def test_error_names_the_last_drop_in_that_sets_the_key() -> None:
    drop_ins = {"a": {"array": {"iqn": "x"}}, "local": {"array": {"iqn": "y"}}, "site": {"array": {"site": "z"}}}
    labels = label_drop_in_keys(drop_ins, "/s")
    with pytest.raises(UserError, match=r"^/s/config\.d/local\.toml: array\.iqn: 'y' is not"):
        parse_document(merge_drop_ins({"array": {}}, drop_ins, "/s"), "f", labels=labels)
    with pytest.raises(UserError, match=r"^f: array\.serial = 1 must"):
        parse_document({"array": {"serial": 1}}, "f", labels=labels)


def test_rendered_configuration_parses_to_the_same_one() -> None:
    examples = [path.read_text() for path in (ROOT / "scripts" / "examples").glob("*.toml")]
    for text in (EVERY_KEY, *examples):
        config = parse_config(text, "/etc/a.toml")
        assert parse_document(config_document(config), "/etc/a.toml") == config
