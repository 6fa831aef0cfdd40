"""The conversion of drop-ins to the site record and the catalog, on edited samples of the releases that had them."""

import json
import sqlite3
import tomllib
from contextlib import closing
from dataclasses import replace

import pytest
import tomli_w

from storage_model.errors import UserError
from storage_model.options.address import Address
from storage_model.options.token import JoinToken
from target.catalog.catalog import Account, Creation, Removal
from target.catalog.retention import Retention
from target.catalog.settings import Fence, Mode, VolumeSettings
from target.catalog.versions import CatalogVersion
from target.catalog.witness import WitnessSettings
from target.configuration.config import ArrayConfig
from target.configuration.derivation import derive_config, is_closed, keep_closed
from target.configuration.site_record import SiteRecord, Store
from target.configuration.volumes import Pending
from target.management.setup.site_directory import Joins
from target.migrations.state.conversion import StateConversion, WrittenConfiguration
from target.migrations.state.first_catalog import create_catalog
from target.migrations.state.join_tokens import convert_join_tokens
from target.migrations.state.site_record import replace_drop_ins
from tests.upgrade.frozen import CHAP_HOST, CHAP_SECRET, FrozenVersion, run_tar

pytestmark = pytest.mark.sample("one case")

FORMAT_2 = "2026-12-26"
FORMAT_4 = "2026-12-29"
NODE = "iqn.2026-11.org.example:node"
LATER = [2_000_000_000_000, "later"]
FORMAT_2_TOKEN = "pv1aas7iqfjlvvt4vdc7dk3m2ph2arecgwximu72yznpubanoawgwkrinkyyde7s3ovafqqi7yaaaat3c6z"
"""A join token that the site ``a`` has printed, with the release of format 2."""
both_formats = pytest.mark.parametrize("release", [FORMAT_2, FORMAT_4])
format_2 = pytest.mark.parametrize("release", [FORMAT_2])
format_4 = pytest.mark.parametrize("release", [FORMAT_4])


class Site:
    """A state directory of ``release``. :meth:`convert` sets ``state``, ``record``, ``version`` and ``config``."""

    def __init__(self, path, release):
        self.path = path
        self.release = release
        self.serial = self.read("site")["array"]["serial"]

    def read(self, name):
        return tomllib.loads((self.path / f"config.d/{name}.toml").read_text())

    def write(self, name, document):
        (self.path / f"config.d/{name}.toml").write_text(tomli_w.dumps(document))

    def delete(self, *patterns):
        for pattern in patterns:
            for file in list(self.path.glob(pattern)):
                file.unlink()

    def edit(self, name, section, **keys):
        """Set keys of a section, or of its first table. None removes a key."""
        document = self.read(name)
        table = document[section][0] if isinstance(document[section], list) else document[section]
        for key, value in keys.items():
            table.pop(key, None)
            table.update({} if value is None else {key: value})
        self.write(name, document)

    def change_catalog(self, change, *facts):
        """Apply ``change`` to the catalog of format 4, as a later command that writes ``facts``."""
        version = json.loads((file := self.path / "secrets/catalog.json").read_text())
        change(version["catalog"])
        version["stamps"] |= dict.fromkeys(facts, LATER)
        version["history"].append(LATER)
        file.write_text(json.dumps(version))

    def execute(self, statement):
        with closing(sqlite3.connect(self.path / "metadata.sqlite")) as database, database:
            database.execute(statement)

    def convert(self):
        with closing(sqlite3.connect(self.path / "metadata.sqlite")) as database:
            self.state = StateConversion(self.path, database, lambda: WrittenConfiguration("", "", (), is_given=True))
            if self.release == FORMAT_2:
                convert_join_tokens(self.state)
                create_catalog(self.state)
            replace_drop_ins(self.state)
        self.record = SiteRecord.decode(self.state.read("secrets/site.json") or "{}")
        self.version = CatalogVersion.decode(self.state.read("secrets/catalog.json") or "{}")
        self.joins = Joins.decode(self.state.read("secrets/setup.json") or "{}")
        written = ArrayConfig(state_dir=str(self.path), serial="" if self.record.setup else self.serial)
        self.config = keep_closed(derive_config(written, self.record, self.version.catalog), self.record)
        return self

    def list_rules(self):
        return {rule.initiator: rule.volumes for rule in self.config.access}


@pytest.fixture
def berlin(tmp_path, release):
    unused = "--exclude=[aq]*.img", "--exclude=*.snapshots", "--exclude=reserve", "--exclude=witness"
    run_tar(tmp_path, "--extract", "--no-same-owner", *unused, "--file", FrozenVersion.of(release).state)
    return Site(tmp_path / "berlin", release)


@pytest.fixture
def paris(berlin, release):
    return Site(berlin.path.with_name("paris"), release)


def merge(one, other):
    """Convert both sites, and return the catalog of their merge, which must not override any value."""
    ours, theirs = one.convert().version, other.convert().version
    assert ours.describe_overridden(theirs) == {}
    merged = ours.merge(theirs)
    assert merged == theirs.merge(ours)
    for site in (one, other):  # otherwise the reconciler removes the volume as a leftover
        for name, volume in site.record.volumes.items():
            assert volume.origin in (None, merged.find_origin(name))
    return merged.catalog


# The setup


@both_formats
def test_setup_keeps_names_addresses_and_credentials(berlin, paris):
    certificate, key = ((paris.path / f"secrets/link.{each}").read_text() for each in ("crt", "key"))
    iqn = paris.read("site")["array"]["iqn"]

    config = paris.convert().config
    assert (config.site, config.serial, config.iqn) == ("paris", paris.serial, iqn)
    assert config.tagged_portals == [(Address("127.0.0.1", 11444), 2)]
    link = config.remote_copy
    assert (link.listen.port, link.peer.port, link.peer_site, link.peer_serial) == (
        11445,
        11443,
        "berlin",
        berlin.serial,
    )
    assert (link.key_pair.certificate, link.key_pair.private_key) == (certificate, key)
    assert berlin.convert().config.remote_copy.trusted == certificate
    assert berlin.config.tagged_portals == [(Address("127.0.0.1", 11442), 1)]
    assert paris.joins.joined_with == berlin.joins.issued[0].digest


@both_formats
def test_no_drop_in_and_no_copy_of_a_secret_remains(berlin):
    state = berlin.convert().state
    assert "config.d" not in state.list("")
    assert state.list("secrets") == ["catalog.json", "setup.json", "site.json"]


@both_formats
def test_web_ui_keeps_its_address_and_its_password(berlin):
    berlin.write("site", berlin.read("site") | {"http": {"listen": "192.0.2.1:80", "token_file": "secrets/http.token"}})
    (berlin.path / "secrets/http.token").write_text("password")

    web = berlin.convert().config.web
    assert (web.listen, web.token_file) == (Address("192.0.2.1", 80), str(berlin.path / "secrets/http.token"))
    assert berlin.state.read("secrets/http.token") == b"password"


@both_formats
def test_interrupted_rekey_and_move_of_the_link_keep_both_alternatives(berlin):
    old, new = ((berlin.path / f"secrets/{each}.crt").read_text() for each in ("link-peer", "link"))
    (berlin.path / "secrets/link-0123abcd-peer-both.crt").write_text(new + old)
    berlin.edit("link", "remote_copy", ca_file="secrets/link-0123abcd-peer-both.crt", second_peer="[::1]:7")

    setup = berlin.convert().record.setup
    assert (setup.peer.certificates, setup.peer.second_address) == ((new, old), Address("::1", 7))
    assert setup.is_rekeying


@both_formats
def test_pending_join_of_a_site_that_has_never_started_continues(paris, release):
    paris.release = FORMAT_2  # without a database, the format is unknown
    paris.delete("metadata.*", "config.d/[hlvw]*", "secrets/catalog.json", "secrets/link-peer.crt")
    token = JoinToken("a", Address("127.0.0.1", 3262), bytes(16), paris.serial, 1, False, bytes(12))
    joins = {"listen": "127.0.0.1:11445", "pending_token": token.encode(), "files": {"aa": "/dev/vg0/aa"}}
    if release == FORMAT_2:
        joins |= {"pending_token": FORMAT_2_TOKEN, "issued": [], "joined_with": ""}
    (paris.path / "secrets/setup.json").write_text(json.dumps(joins))

    setup = paris.convert().record.setup
    assert (setup.link_address, setup.peer) == (Address("127.0.0.1", 11445), None)
    pending = JoinToken.decode(paris.joins.pending_token)
    assert (pending.issuer, pending.address.host, paris.joins.files) == ("a", "127.0.0.1", {"aa": "/dev/vg0/aa"})
    assert is_closed(paris.config)


@format_4
def test_joined_site_that_has_never_started_keeps_its_catalog(berlin, paris):
    paris.release = FORMAT_2
    paris.delete("metadata.*")
    assert paris.convert().version == berlin.convert().version


@format_2
def test_replacement_token_does_not_become_a_join_token(berlin):
    issued = [
        {"digest": name, "expires_at": 1, "is_replacement": name == "replacement"} for name in ("first", "replacement")
    ]
    (berlin.path / "secrets/setup.json").write_text(json.dumps({"issued": issued}))
    assert [each.digest for each in berlin.convert().joins.issued] == ["first"]


# Volumes


@both_formats
def test_volumes_keep_their_numbers_and_stores_and_are_not_new(berlin, paris):
    catalog = merge(berlin, paris)

    volumes = [(each.name, each.lun, each.ldev, each.file, each.pending) for each in berlin.config.volumes]
    names = "aa", "ap", "quorum", "local"
    assert sorted(volumes) == sorted((name, lun, lun + 1, f"{name}.img", None) for lun, name in enumerate(names))
    assert catalog.volumes["aa"].settings == VolumeSettings(
        lun=0, size_bytes=4 << 20, mode=Mode.ACTIVE_ACTIVE, group="aa"
    )
    assert catalog.volumes["quorum"].settings.is_quorum
    assert {name: each.settings for name, each in paris.record.volumes.items()} == {
        name: each.settings for name, each in catalog.volumes.items()
    }
    assert berlin.record.volumes["local"].origin is None


@both_formats
def test_each_setting_of_a_volume_is_kept(berlin):
    berlin.edit("volume-ap", "volumes", file="/dev/vg0/ap", block=4096, physical=8192, provisioning="full", ldev=77)
    berlin.edit("volume-ap", "pairs", group="shop", fence="data")

    volume = berlin.convert().record.volumes["ap"]
    geometry = VolumeSettings(lun=1, size_bytes=4 << 20, block=4096, physical=8192, is_thin=False)
    assert volume.settings == replace(geometry, mode=Mode.ACTIVE_PASSIVE, group="shop", fence=Fence.DATA)
    assert (volume.store, volume.ldev) == (Store("/dev/vg0/ap"), 77)


@format_4
def test_write_protected_nbd_export_is_kept(berlin):
    berlin.edit(
        "volume-local", "volumes", file=None, size=None, nbd="nbd://a/b", write_protected=True, needs_backup=True
    )
    (volume,) = (each for each in berlin.convert().config.volumes if each.name == "local")
    assert (volume.nbd, volume.file, volume.size_bytes) == ("nbd://a/b", None, None)
    assert volume.write_protected and volume.needs_backup


@both_formats
def test_omitted_numbers_come_from_the_history_and_the_size_from_the_file(berlin):
    berlin.write("volume-local", {"volumes": [{"name": "local"}]})
    volume = berlin.convert().record.volumes["local"]
    assert (volume.settings, volume.ldev) == (VolumeSettings(lun=3, size_bytes=4 << 20), 4)
    assert volume.store == Store("local.img")


@format_4
@pytest.mark.parametrize(("mark", "expected"), [("restored", None), ("restore", Pending.REMOVE)])
def test_interrupted_restore_is_shown_only_if_all_volumes_have_their_data(berlin, mark, expected):
    berlin.edit("volume-local", "volumes", pending="restored")
    berlin.write("volume-new", {"volumes": [{"name": "new", "lun": 9, "ldev": 9, "size": "1MiB", "pending": mark}]})
    volumes = berlin.convert().record.volumes
    assert (volumes["local"].pending, volumes["new"].pending) == (expected, expected)


@format_2
def test_no_site_may_create_an_existing_pair(berlin, paris):
    paris.edit("volume-ap", "volumes", pending="create")  # it was not shown to hosts yet
    assert {each.creation for each in merge(berlin, paris).volumes.values()} == {Creation("")}


@format_2
def test_replacement_that_has_never_connected_keeps_its_pairs(berlin, paris):
    paris.execute("DELETE FROM pair")
    paris.execute("DELETE FROM peer")
    merge(berlin, paris)
    assert [each.name for each in paris.config.pairs] == ["aa", "ap", "quorum"]


@format_2
@pytest.mark.parametrize("pending", [None, "import"])
def test_interrupted_addition_copies_only_to_the_empty_store(berlin, paris, pending):
    for site, mark in ((berlin, pending), (paris, "create")):
        site.execute("DELETE FROM pair WHERE name = 'ap'")
        site.edit("volume-ap", "volumes", pending=mark)

    entry = merge(berlin, paris).volumes["ap"]
    assert (entry.creation, entry.adopted_at) == (Creation(berlin.serial), (berlin.serial,))
    assert berlin.record.volumes["ap"].origin is None


@format_2
def test_interrupted_addition_of_two_existing_stores_leaves_local_volumes(berlin, paris):
    for site in (berlin, paris):
        site.execute("DELETE FROM pair WHERE name = 'ap'")
    assert "ap" not in merge(berlin, paris).volumes
    assert [site.record.volumes["ap"].settings.mode for site in (berlin, paris)] == [Mode.LOCAL] * 2


@format_2
def test_volume_that_one_site_lacks_survives_the_merge(berlin, paris):
    paris.delete("config.d/volume-quorum.toml")
    assert "quorum" in merge(berlin, paris).volumes


@format_2
def test_growth_that_one_site_has_missed_survives_the_merge(berlin, paris):
    berlin.edit("volume-aa", "volumes", size="8MiB")
    paris.edit("volume-ap", "volumes", size="6MiB")
    volumes = merge(berlin, paris).volumes
    assert [volumes[name].settings.size_bytes >> 20 for name in ("aa", "ap")] == [8, 6]


@format_4
def test_changes_that_one_site_has_missed_survive_the_merge(berlin, paris):
    def change(catalog):
        catalog["sizes"] = {"aa": 8 << 20, "hand-written": 1 << 20}
        catalog["volumes"]["ap"] |= {"removal": {"should_erase": True}, "files": {paris.serial: "/srv/ap.img"}}
        catalog["admin"] = {"user": "admin", "secret": "replaced"}
        catalog["schedules"]["ap"]["keep"] = 1
        catalog["backups"] = {"aa": {"site": berlin.serial, "every_seconds": 60, "vault": "oslo", "token": "pb1"}}

    facts = "size aa", "size hand-written", "volume ap entry", "setting admin", "schedule ap", "backup aa"
    berlin.change_catalog(change, *facts)

    catalog = merge(berlin, paris)
    assert catalog == berlin.version.catalog
    assert catalog.volumes["aa"].settings.size_bytes == 8 << 20
    assert catalog.volumes["ap"].removal == Removal(should_erase=True)
    assert (catalog.schedules["ap"].keep, catalog.schedules["ap"].every_seconds) == (Retention(last=1), 366 * 86400)
    assert (catalog.backups["aa"].vault, catalog.backups["aa"].token) == ("oslo", "pb1")


# Hosts


@both_formats
def test_each_site_admits_the_same_hosts_as_before(berlin, paris):
    catalog = merge(berlin, paris)
    assert berlin.list_rules() == {CHAP_HOST: ("ap",), NODE: ("aa", "ap", "local")}
    assert paris.list_rules() == {CHAP_HOST: ("ap",), NODE: ("aa", "ap")}
    assert catalog.list_host_volumes(catalog.hosts[NODE], berlin.serial) == ["aa", "ap", "local"]
    assert catalog.list_host_volumes(catalog.hosts[NODE], paris.serial) == ["aa", "ap"]
    assert catalog.hosts[CHAP_HOST].chap.secret == CHAP_SECRET
    assert berlin.record.has_had_hosts


@format_2
@pytest.mark.parametrize("has_setup", [True, False])
def test_each_setting_of_a_host_is_kept(berlin, paris, has_setup):
    for site in (berlin, paris):
        (site.path / "secrets/host.mutual").write_text("the arrays' secret\n")
        mutual = {"mutual_user": "pairvol", "mutual_secret_file": "secrets/host.mutual"}
        site.edit(f"host-{CHAP_HOST}", "access", near=site is paris, read_only=True, addresses=["10.0.0.0/8"], **mutual)
        if not has_setup:
            site.delete("config.d/site.toml", "config.d/link.toml", "config.d/admin.toml", "secrets/setup.json")

    host = merge(berlin, paris).hosts[CHAP_HOST]
    assert (host.near, host.is_read_only, host.addresses) == (paris.serial, True, ("10.0.0.0/8",))
    assert (host.chap, host.mutual) == (Account(CHAP_HOST, CHAP_SECRET), Account("pairvol", "the arrays' secret"))


@format_2
def test_host_that_one_site_lacks_survives_the_merge(berlin, paris):
    paris.delete(f"config.d/host-{CHAP_HOST}.toml")
    assert CHAP_HOST in merge(berlin, paris).hosts


@format_2
def test_revocation_before_the_first_connection_holds(berlin, paris):
    version = berlin.convert().version
    node = replace(version.catalog.hosts[NODE], mappings=frozenset())
    version = version.commit(version.catalog.with_hosts({CHAP_HOST: None, NODE: node}), "nonce")
    assert version.merge(paris.convert().version).catalog.hosts == {NODE: node}


@pytest.mark.parametrize(("release", "name"), [(FORMAT_2, "no-hosts"), (FORMAT_4, "hosts")])
def test_hand_written_array_stays_closed_after_its_last_host(berlin, name):
    berlin.delete("config.d/*", "secrets/*")
    assert berlin.convert().config.access == ()

    berlin.write(name, {"access": [{"initiator": "iqn.2026-11.org.pairvol:nobody", "volumes": []}]})
    assert is_closed(berlin.convert().config)
    assert not berlin.record.has_had_hosts


# The witness


@format_4
def test_witness_of_init_moves_to_the_catalog(berlin, paris):
    ca, password = ((berlin.path / f"secrets/witness{each}").read_text() for each in ("-ca.crt", ".password"))
    expected = WitnessSettings(("https://127.0.0.1:11440",), user="pairvol", ca=ca, password=password)
    assert merge(berlin, paris).witness == expected


@format_4
@pytest.mark.parametrize("should_keep", [False, True])
def test_witness_that_one_site_has_missed_replaces_that_of_init(berlin, paris, should_keep):
    witness = {"endpoints": ["https://192.0.2.9:2379"], "keep_credentials": should_keep, "password": None}
    berlin.change_catalog(lambda catalog: catalog.update(witness=witness), "setting witness")
    password = (berlin.path / "secrets/witness.password").read_text()

    merged = merge(berlin, paris).witness
    assert (merged.endpoints, merged.keep_credentials) == (("https://192.0.2.9:2379",), False)
    assert merged.password == (password if should_keep else None)


# Refusals


@both_formats
@pytest.mark.parametrize(
    ("name", "document", "problem"),
    [
        ("local", {"array": {"copy_rate": "200MiB"}}, "only the hand-written configuration can now have"),
        ("rules", {"access": [{"initiator": "*"}]}, "only the hand-written configuration can now have"),
        ("admin", {"access": [{"initiator": NODE, "admin": True}]}, f"no command has written the rule for {NODE}"),
        ("portals", {"array": {"portals": ["192.0.2.1:3260"]}}, "changed the hand-written portals"),
        (
            "volume-db",
            {"volumes": [{"name": "db", "overlay": True, "size": "2GiB"}]},
            "changed the hand-written volume db",
        ),
        ("volume-db", {"pairs": [{"name": "db", "volume": "db"}]}, "replicated the hand-written volume db"),
        (
            "volume-db",
            {"volumes": [{"name": "db", "encrypted": True}]},
            "only the hand-written configuration can now have",
        ),
        ("volume-db", {"volumes": [{"name": "db", "rbd": "a/b"}]}, "only the hand-written configuration can now have"),
        ("local", {"remote_copy": {"peer": "192.0.2.1:1"}}, "it changes a pair, the link or a volume"),
        ("witness", {"witness": {"endpoints": [], "password_env": "A"}}, "password from the environment"),
        ("witness", {"witness": {"endpoints": [], "ca_file": "lost"}}, "ca_file = 'lost' does not exist"),
    ],
)
def test_drop_in_that_no_record_can_replace_is_refused_beside_a_configuration_file(berlin, name, document, problem):
    berlin.write(name, document)
    with pytest.raises(UserError, match=f"config.d/{name}.toml: .*{problem}"):
        berlin.convert()


@both_formats
@pytest.mark.parametrize(
    ("name", "section"),
    [
        ("site", "array"),
        ("link", "remote_copy"),
        ("witness", "witness"),
        ("volume-aa", "volumes"),
        ("volume-aa", "pairs"),
    ],
)
def test_key_that_was_added_by_hand_is_refused(berlin, name, section):
    berlin.edit(name, section, copy_rate="1MiB")
    with pytest.raises(UserError, match=f"{name}.toml: no command has set copy_rate"):
        berlin.convert()


@format_4
def test_replica_of_a_hand_written_pair_is_refused(paris):
    paris.write("volume-aa", {key: value for key, value in paris.read("volume-aa").items() if key != "catalog"})
    with pytest.raises(UserError, match="its pair is hand-written at the other site"):
        paris.convert()


@format_4
def test_malformed_drop_in_is_named(berlin):
    (berlin.path / "config.d/link.toml").write_text("[remote_copy")
    with pytest.raises(UserError, match=r"config.d/link.toml: Expected '\]'"):
        berlin.convert()
