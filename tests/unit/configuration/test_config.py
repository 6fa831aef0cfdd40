"""Configuration parsing: valid files are read, and each error is one line with the file, key and value."""

import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from storage_model.errors import UserError
from storage_model.options.address import Address, parse_address
from storage_model.options.copy_priority import CopyPriority
from storage_model.options.sizes import parse_size
from storage_model.pair.states import FenceLevel
from target.cli.table import load_commands
from target.configuration.access import AccessConfig
from target.configuration.config import ArrayConfig, check_iqn, serial_from_iqn
from target.configuration.monitoring import EventsConfig
from target.configuration.options import list_settings, parse_volume_option
from target.configuration.pairs import PairConfig
from target.configuration.remote_copy import RemoteCopyConfig
from target.configuration.volumes import VolumeConfig
from target.testing.harness.processes import ROOT
from tests.support.configuration import parse_config

GOOD = """
[array]
iqn = "iqn.2026-11.org.pairvol:site-a"
serial = "30095"
state_dir = "state-a"
portals = ["127.0.0.1:3260", "[::1]:3260"]

[remote_copy]
listen = "127.0.0.1:3262"
peer = "site-b.example:3272"
peer_serial = "30096"

[[volumes]]
name = "quorum"
lun = 0
ldev = 60
size = "16MiB"
file = "quorum.img"
quorum = true

[[volumes]]
name = "data-70"
size = "64MiB"
file = "/srv/data.img"
block = 4096

[[volumes]]
name = "scratch"
lun = 9
size = "1GiB"
memory = true

[[pairs]]
name = "quorum0"
group = "qgrp"
volume = "quorum"
fence = "data"

[[pairs]]
name = "data0"
volume = "data-70"

[events]
broker = "mqtt://127.0.0.1:1883"
"""


def test_valid_file_is_parsed() -> None:
    assert parse_config(GOOD, "site-a.toml") == ArrayConfig(
        iqn="iqn.2026-11.org.pairvol:site-a",
        serial="30095",
        state_dir="state-a",
        portals=(Address("127.0.0.1", 3260), Address("::1", 3260)),
        volumes=(
            VolumeConfig(
                name="quorum", lun=0, size_bytes=16 << 20, file="quorum.img", block_length=512, quorum=True, ldev=60
            ),
            VolumeConfig(
                name="data-70",
                lun=1,
                size_bytes=64 << 20,
                file="/srv/data.img",
                block_length=4096,
                quorum=False,
                ldev=2,
            ),
            VolumeConfig(
                name="scratch",
                lun=9,
                size_bytes=1 << 30,
                file=None,
                block_length=512,
                quorum=False,
                ldev=3,
                memory=True,
            ),
        ),
        remote_copy=RemoteCopyConfig(
            listen=Address("127.0.0.1", 3262), peer=Address("site-b.example", 3272), peer_serial="30096"
        ),
        pairs=(
            PairConfig(name="quorum0", group="qgrp", volume="quorum", fence=FenceLevel.DATA),
            PairConfig(name="data0", group="data0", volume="data-70", fence=FenceLevel.NEVER),
        ),
        events=EventsConfig(url="mqtt://127.0.0.1:1883"),
    )


def test_state_directory_is_relative_to_the_configuration_file() -> None:
    assert parse_config(GOOD, "/etc/pairvol/site-a.toml").state_dir == "/etc/pairvol/state-a"


def test_volumes_default_to_files_in_the_state_directory() -> None:
    text = '[array]\nstate_dir = "state"\n[[volumes]]\nname = "kept"\nsize = "1MiB"\n'
    text += '[[volumes]]\nname = "scratch"\nsize = "1MiB"\nmemory = true\n'
    assert [volume.file for volume in parse_config(text, "f").volumes] == ["kept.img", None]
    without = parse_config(text.replace('state_dir = "state"', ""), "f")
    assert [volume.file for volume in without.volumes] == [None, None]


def test_minimal_file_gets_defaults() -> None:
    config = parse_config('[array]\n[[volumes]]\nname = "v"\nsize = "1MiB"\n', "f")
    assert config.portals == (("127.0.0.1", 3260),)
    assert config.volumes == (
        VolumeConfig(name="v", lun=0, size_bytes=1 << 20, file=None, block_length=512, quorum=False, ldev=1),
    )
    assert (config.iqn, config.serial) == ("", "")  # the array generates both
    assert (config.remote_copy, config.pairs, config.broker, config.state_dir) == (None, (), None, None)


@pytest.mark.parametrize("site", ["a", "b"])
def test_example_files_are_valid_and_match_each_other(site: str) -> None:
    examples = ROOT / "scripts" / "examples"
    mine, other = (
        parse_config((examples / f"site-{name}.toml").read_text(encoding="utf-8"), name)
        for name in (site, "b" if site == "a" else "a")
    )
    assert mine.remote_copy is not None and other.remote_copy is not None
    assert (mine.remote_copy.peer, mine.remote_copy.peer_serial) == (other.remote_copy.listen, other.serial)
    sizes = [{pair.name: volumes[pair.volume].size_bytes for pair in config.pairs} for config, volumes in (
        (config, {volume.name: volume for volume in config.volumes}) for config in (mine, other)
    )]  # fmt: skip
    assert sizes[0] == sizes[1]


WRONG = [
    # original text, replacement, complete error message
    ('iqn = "iqn.2026-11.org.pairvol:site-a"', 'iqn = "My disk"',
     "f.toml: array.iqn: 'My disk' is not an iSCSI name (such as iqn.2026-11.org.example:a, in lower case)"),
    ('serial = "30095"', 'serial = "3009"', "f.toml: array.serial = '3009' must be five to twelve digits"),
    ('serial = "30095"', "serial = 30095", 'f.toml: array.serial = 30095 must be text; write serial = "30095"'),
    ('state_dir = "state-a"', "state_dir = false", "f.toml: array.state_dir = False must be text"),
    ('state_dir = "state-a"', 'statedir = "state-a"',
     "f.toml: array.statedir is not a known key: did you mean state_dir?"),
    ('"[::1]:3260"', '"127.0.0.1"',
     "f.toml: array.portals: '127.0.0.1' is not an address: the port is missing;"
     " give HOST:PORT, such as 192.0.2.1:3260 or [2001:db8::1]:3260"),
    ('"[::1]:3260"', '"h:65536"',
     "f.toml: array.portals: 'h:65536' is not an address: the port must be a number from 0 to 65535;"
     " give HOST:PORT, such as 192.0.2.1:3260 or [2001:db8::1]:3260"),
    ('portals = ["127.0.0.1:3260", "[::1]:3260"]', "portals = []",
     "f.toml: array.portals = [] must name at least one address"),
    ('portals = ["127.0.0.1:3260", "[::1]:3260"]', 'portals = "h:1"',
     """f.toml: array.portals = 'h:1' must be a list; write portals = ["h:1"]"""),
    ("[array]", "[arrays]", "f.toml: arrays is not a known key: did you mean array?"),
    ("[remote_copy]", "[remotecopy]", "f.toml: remotecopy is not a known key: did you mean remote_copy?"),
    ('listen = "127.0.0.1:3262"\n', "",
     "f.toml: remote_copy.listen is missing; add it; pairvol config example site-a prints a complete file"),
    ('peer = "site-b.example:3272"', 'peer = ""',
     "f.toml: remote_copy.peer: '' is not an address: the host must be a name or an IP address;"
     " give HOST:PORT, such as 192.0.2.1:3260 or [2001:db8::1]:3260"),
    ('peer_serial = "30096"', 'peer_serial = "30095"',
     "f.toml: remote_copy.peer_serial = '30095' must be the peer's serial number"
     " (5 to 12 digits, and different from array.serial)"),
    ('name = "quorum"\n', "",
     "f.toml: volumes[0].name is missing; add it; pairvol config example site-a prints a complete file"),
    ('name = "quorum"\n', 'name = "a/b"\n',
     "f.toml: volumes[0].name: 'a/b' is not a name (1 to 63 letters, digits, '_', '-', '.');"
     " " 'choose one such as data-1'),
    ("lun = 0", "lun = true", "f.toml: volumes[0].lun = True must be a whole number"),
    ("lun = 0", "lun = -1", "f.toml: volumes[0].lun = -1 must be 0 to 16383"),
    ("lun = 0", "lun = 16384", "f.toml: volumes[0].lun = 16384 must be 0 to 16383"),
    ("lun = 9", "lun = 1", "f.toml: volumes[2].lun = 1 is used twice; change one of them"),
    ("ldev = 60", "ldev = 0", "f.toml: volumes[0].ldev = 0 must be 1 to 65535"),
    ("ldev = 60", "ldev = 2", "f.toml: volumes[1].ldev = 2 is used twice; change one of them"),
    ('name = "scratch"', 'name = "quorum"', "f.toml: volumes[2].name = 'quorum' is used twice; change one of them"),
    ('file = "/srv/data.img"', 'file = "quorum.img"',
     "f.toml: volumes[1].file = 'quorum.img' is used twice; change one of them"),
    ('size = "16MiB"', 'size = "16 MB"',
     "f.toml: volumes[0].size: '16 MB' is not a size, because MB may be decimal or binary;"
     " write 16MiB, or the number of bytes"),
    ('size = "16MiB"', 'size = "/dev/sdb"',
     "f.toml: volumes[0].size: '/dev/sdb' is not a size; to name the backing store, use file=/dev/sdb"),
    ('size = "16MiB"', 'size = "0"',
     "f.toml: volumes[0].size: 0 is out of range (more than 0, at most 1024 PiB); give a size such as 512M"),
    ('size = "16MiB"', 'size = "513"',
     "f.toml: volumes[0].size: 513 bytes are not a whole number of 512-byte blocks; add a unit, or use 1024"),
    ('size = "1GiB"', "", "f.toml: volumes[2].size is missing; it is required unless file, rbd or nbd is set"),
    ("memory = true", 'memory = true\nfile = "scratch.img"',
     "f.toml: volumes[2].memory = true, but file = 'scratch.img'; set only one of them"),
    ('iqn = "iqn.2026-11.org.pairvol:site-a"\nserial = "30095"', "",
     "f.toml: array.serial is missing; set it to the value of peer_serial on the peer"),
    ("block = 4096", "block = 1024",
     'f.toml: volumes[1].block: a block of 1024 bytes is not supported; give 512 or 4096'),
    ("quorum = true", 'quorum = "yes"', "f.toml: volumes[0].quorum = 'yes' must be true or false"),
    ("quorum = true", "qourum = true", "f.toml: volumes[0].qourum is not a known key: did you mean quorum?"),
    ("quorum = true", 'provisioning = "thick"', "f.toml: volumes[0].provisioning = 'thick' must be thin or full"),
    ("quorum = true", "removable = 1",
     "f.toml: volumes[0].removable = 1 must be true or false; write removable = true"),
    ("quorum = true", 'write_protected = ""', "f.toml: volumes[0].write_protected = '' must be true or false"),
    ("quorum = true", "physical = 1000",
     'f.toml: volumes[0].physical: a physical block of 1000 bytes is not possible;'
     ' ' 'give a power of two from 512 to 1048576'
    ),
    ("quorum = true", "removable = true",
     "f.toml: pairs[0].volume = 'quorum' is removable, and a medium cannot be ejected at only one site;"
     " remove that setting from the volume, or remove the pair"),
    ("quorum = true", "write_protected = true",
     "f.toml: pairs[0].volume = 'quorum' is write-protected, and the peer must be able to write to a replica;"
     " remove that setting from the volume, or remove the pair"),
    ('name = "data0"', 'name = "quorum0"', "f.toml: pairs[1].name = 'quorum0' is used twice; change one of them"),
    ('group = "qgrp"', 'group = ""',
     "f.toml: pairs[0].group: '' is not a name (1 to 63 letters, digits, '_', '-', '.'); " 'choose one such as data-1'),
    ('volume = "data-70"', 'volume = "other"',
     "f.toml: pairs[1].volume = 'other' is not one of the volumes; give the name of one of the [[volumes]]"),
    ('volume = "data-70"', 'volume = "quorum"',
     "f.toml: pairs[1].volume = 'quorum' is in two pairs; remove one of them"),
    ('volume = "data-70"', 'volume = "scratch"',
     "f.toml: pairs[1].volume = 'scratch' is in memory, and a replica must outlive a restart;"
     " remove that setting from the volume, or remove the pair"),
    ('fence = "data"', 'fence = "always"', "f.toml: pairs[0].fence = 'always' must be never, data or status"),
    ('fence = "data"', "fence = 2", "f.toml: pairs[0].fence = 2 must be text"),
    ("mqtt://127.0.0.1:1883", "http://127.0.0.1:1883",
     "f.toml: events.broker: 'http://127.0.0.1:1883' is not a broker URL (mqtt://host:port or mqtts://user@host:port)"),
    ("[events]", '[events]\npassword_env = ""',
     "f.toml: events.password_env must be the name of an environment variable"),
    ("broker =", "brocker =", "f.toml: events.brocker is not a known key: did you mean broker?"),
]  # fmt: skip


@pytest.mark.parametrize(("good", "wrong", "line"), WRONG, ids=[wrong or "without " + good for good, wrong, _ in WRONG])
def test_invalid_value_gives_the_exact_error(good: str, wrong: str, line: str) -> None:
    assert good in GOOD
    with pytest.raises(UserError) as error:
        parse_config(GOOD.replace(good, wrong, 1), "f.toml")
    assert str(error.value) == line


@pytest.mark.parametrize(
    ("text", "line"),
    [
        ("[array", "f.toml: not TOML: "),
        ("a = " + "[" * 100_000, "f.toml: not TOML: "),
        ("", "f.toml: [array] is missing; add it; pairvol config example site-a prints a complete file"),
        ("array = 5", "f.toml: array = 5 must be a table"),
        ("[array]", "f.toml: no [[volumes]]: an array without a state_dir serves at least one volume"),
        ("volumes = [1]\n[array]", "f.toml: [volumes[0]] must be a table"),
        ("[volumes]\n[array]", "f.toml: [volumes] must be written with two brackets, [[volumes]]"),
        ('[array]\n[[volumes]]\nname="v"\nsize="1MiB"\nfile="f"\n[[pairs]]\nname="p"\nvolume="v"',
         "f.toml: pairs need a [remote_copy] section with the address of the peer"),
    ],
)  # fmt: skip
def test_malformed_file_gives_a_one_line_error(text: str, line: str) -> None:
    with pytest.raises(UserError) as error:
        parse_config(text, "f.toml")
    assert str(error.value).startswith(line)
    assert "\n" not in str(error.value)


@pytest.mark.parametrize(("good", "wrong"), [("lun = 0", 'lun = "0"'), ("quorum = true", 'quorum = "true"')])
def test_value_in_needless_quotes_gets_the_valid_line(good: str, wrong: str) -> None:
    with pytest.raises(UserError) as error:
        parse_config(GOOD.replace(good, wrong, 1), "f.toml")
    assert error.value.fix == f"write {good}"


@pytest.mark.parametrize(
    ("section", "key"),
    [("[[access]]", "chap_secret"), ("[discovery]", "mutual_secret"), ("[witness]", "password"), ("[http]", "token")],
)
def test_inline_secret_is_referred_to_a_file(section: str, key: str) -> None:
    with pytest.raises(UserError, match=f"set {key}_file to the path of a file") as error:
        parse_config(f'{GOOD}\n{section}\n{key} = "hush"', "f.toml")
    assert "hush" not in str(error.value)


def test_witness_token_as_an_endpoint_is_neither_advised_nor_printed() -> None:
    with pytest.raises(UserError, match="give the scheme") as error:
        parse_config(GOOD + '[witness]\nendpoints = ["pw1.example.org:2379"]', "f.toml")
    assert "token" not in str(error.value)
    with pytest.raises(UserError, match="run pairvol witness set TOKEN") as error:
        parse_config(GOOD + '[witness]\nendpoints = ["pw1hush"]', "f.toml")
    assert "hush" not in str(error.value)


def test_portal_group_tag_must_be_below_32768_on_an_array_with_pairs() -> None:
    group = '[[portal_groups]]\ntag = {}\nportals = ["h:1"]\n'
    assert parse_config(GOOD + group.format(0x7FFF), "f.toml").portal_groups
    with pytest.raises(UserError, match=r"portal_groups\.tag = 32768 must be below 32768 on an array with pairs"):
        parse_config(GOOD + group.format(0x8000), "f.toml")


@given(st.text(max_size=60) | st.binary(max_size=60).map(lambda data: data.decode("latin-1")))
def test_arbitrary_text_gives_a_user_error_that_names_the_file(text: str) -> None:
    with pytest.raises(UserError) as error:
        parse_config(text, "f.toml")
    assert str(error.value).startswith("f.toml")


@pytest.mark.parametrize(
    ("text", "size"),
    [("512", 512), ("1B", 1), ("4 KiB", 4096), (" 256MiB ", 256 << 20), ("2GiB", 2 << 30), ("1T", 1 << 40),
     ("1.5T", 3 << 39), ("1Gi", 1 << 30), ("1mib", 1 << 20), ("0.5K", 512), ("1.1G", 288_359 * 4096)],
)  # fmt: skip
def test_valid_size_is_parsed(text: str, size: int) -> None:
    assert parse_size(text, "here") == size


@pytest.mark.parametrize("text", ["", "MiB", "-1", "1.5", "1.G", "1MB", "0x10", "٣", "9" * 400, "2048PiB", "0MiB"])
def test_invalid_size_is_rejected(text: str) -> None:
    with pytest.raises(UserError, match=r"^here: ") as error:
        parse_size(text, "here")
    assert text in str(error.value)


@pytest.mark.parametrize(
    ("text", "address"),
    [
        ("127.0.0.1:0", ("127.0.0.1", 0)),
        ("[::1]:65535", ("::1", 65535)),
        ("array-b.example:3260", ("array-b.example", 3260)),
    ],
)
def test_valid_address_is_parsed(text: str, address: tuple[str, int]) -> None:
    assert parse_address(text, "here") == address


@pytest.mark.parametrize(
    "text", ["", ":", "h", "h:", ":1", "h:-1", "h:65536", "h:1x", "h:٣", "x" * 300 + ":1", "a..b:1"]
)
def test_invalid_address_is_rejected(text: str) -> None:
    with pytest.raises(UserError, match=r"^here: "):
        parse_address(text, "here")


@pytest.mark.parametrize(
    ("option", "volume"),
    [
        ("256MiB", VolumeConfig(name="volume3", lun=3, size_bytes=256 << 20, ldev=4)),
        (
            "1MiB,file=a b.img,block=4096,name=n,quorum",
            VolumeConfig(name="n", lun=3, size_bytes=1 << 20, file="a b.img", block_length=4096, quorum=True, ldev=4),
        ),
        ("1MiB,thin", VolumeConfig(name="volume3", lun=3, size_bytes=1 << 20, ldev=4)),
        (
            "1MiB,full,removable",
            VolumeConfig(name="volume3", lun=3, size_bytes=1 << 20, ldev=4, is_thin=False, removable=True),
        ),
        (
            "1MiB,physical=128KiB",
            VolumeConfig(name="volume3", lun=3, size_bytes=1 << 20, ldev=4, physical_block_length=131072),
        ),
        (
            "file=a.iso,write-protected",
            VolumeConfig(name="volume3", lun=3, size_bytes=None, file="a.iso", ldev=4, write_protected=True),
        ),
    ],
)
def test_volume_option_is_parsed(option: str, volume: VolumeConfig) -> None:
    assert parse_volume_option(option, 3) == volume


@pytest.mark.parametrize(
    "option",
    ["", "x", "1MiB,", "1MiB,file", "1MiB,file=", "1MiB,quorum=1", "1MiB,block=1", "1MiB,size=1",
     "1MiB,block=512,block=512", "1MiB,name=a/b", "513"],
)  # fmt: skip
def test_invalid_volume_option_is_rejected(option: str) -> None:
    with pytest.raises(UserError) as error:
        parse_volume_option(option, 0)
    assert str(error.value).startswith(f"--volume {option}: ")


@pytest.mark.parametrize(
    ("option", "line"),
    [
        ("1MiB,fast", "'fast' is not one of name=NAME, lun=N, file=PATH, memory, nbd=URI, rbd=POOL/IMAGE,"
         " ceph-conf=FILE, ceph-user=NAME, block=512|4096, physical=SIZE, write-protected, write-cache=on|off,"
         " removable, encrypted,"
         " quorum, group=GROUP, vendor=TEXT, product=TEXT, revision=TEXT, emulate=FILE, max-transfer=SIZE, thin, full"),
        ("1MiB,lun=x", "lun = 'x' must be a whole number from 0 to 16383"),
        ("1MiB,lun=16384", "lun = 16384 must be 0 to 16383"),
        ("1MiB,full,full", "full is given twice; omit one of them"),
        ("1MiB,thin,full", "a volume is thin or full, not both; omit one of them"),
        ("block=512", "the size is missing; give it first (such as 1GiB), or name an existing file=PATH"),
        ("1MiB,memory,file=a.img", "a volume is in memory or in a file, not both; omit one of them"),
        ("1MiB,physical=x", "'x' is not a size; give a number and a unit, such as 512M, 1Gi or 1.5TiB"),
        ("disk.img,full", "'disk.img' is not a size; to name the backing store, use file=disk.img"),
        ("nbd://host/a", "'nbd://host/a' is not a size; to name the backing store, use nbd=nbd://host/a"),
        ("1MiB,physical=1536",
         "a physical block of 1536 bytes is not possible; give a power of two from 512 to 1048576"),
        ("1MiB,physical=256", "a physical block of 256 bytes is not possible; give a power of two from 512 to 1048576"),
        ("4MiB,physical=2MiB",
         'a physical block of 2097152 bytes is not possible; give a power of two from 512 to 1048576'),
        ("1MiB,block=4096,physical=512",
         'a physical block of 512 bytes is not possible; give a power of two from 4096 to 1048576'),
    ],
)  # fmt: skip
def test_invalid_volume_option_gives_the_exact_error(option: str, line: str) -> None:
    with pytest.raises(UserError) as error:
        parse_volume_option(option, 0)
    assert str(error.value) == f"--volume {option}: {line}"


def test_help_mentions_every_setting() -> None:
    settings = list_settings(VolumeConfig).keys() - {"size", "provisioning"} | list_settings(AccessConfig).keys()
    assert settings <= set(re.findall(r"[\w-]+", load_commands("serve")[0].epilog or ""))


def test_volume_attributes_are_parsed() -> None:
    text = """
[array]
[[volumes]]
name = "image"
file = "a.iso"
write_protected = true
removable = true
[[volumes]]
name = "fast"
size = "1MiB"
provisioning = "full"
physical = 4096
[[volumes]]
name = "usual"
size = "1MiB"
provisioning = "thin"
"""
    assert parse_config(text, "f").volumes == (
        VolumeConfig(name="image", lun=0, size_bytes=None, file="a.iso", ldev=1, write_protected=True, removable=True),
        VolumeConfig(name="fast", lun=1, size_bytes=1 << 20, ldev=2, is_thin=False, physical_block_length=4096),
        VolumeConfig(name="usual", lun=2, size_bytes=1 << 20, ldev=3),
    )


@pytest.mark.parametrize(
    "name",
    ["iqn.2026-11.org.pairvol:site-a", "iqn.2026-11.org.pairvol", "eui.02004567A425678D", "naa.52004567BA64678D"],
)
def test_valid_iscsi_name_is_accepted(name: str) -> None:
    assert check_iqn(name, "here") == name


@pytest.mark.parametrize(
    "name",
    ["", "iqn", "iqn.2026-1.org.x", "iqn.2026-11.ORG", "eui.1", "iqn.2026-11.org:a b", "iqn.2026-11.o:" + "x" * 210],
)
def test_invalid_iscsi_name_is_rejected(name: str) -> None:
    with pytest.raises(UserError, match=r"^here: "):
        check_iqn(name, "here")


def test_default_serial_is_derived_from_the_iqn() -> None:
    serial = serial_from_iqn("iqn.2026-11.org.pairvol:array")
    assert serial == serial_from_iqn("iqn.2026-11.org.pairvol:array") and len(serial) == 5
    assert serial != serial_from_iqn("iqn.2026-11.org.pairvol:other")


def test_copy_priority_is_parsed_and_an_unknown_one_is_rejected() -> None:
    text = GOOD.replace('serial = "30095"', 'serial = "30095"\ncopy_priority = "low"', 1)
    assert parse_config(GOOD, "f").copy_priority is CopyPriority.NORMAL
    assert parse_config(text, "f").copy_priority is CopyPriority.LOW
    with pytest.raises(UserError, match=r"array\.copy_priority: 'urgent' is not a priority"):
        parse_config(text.replace('"low"', '"urgent"'), "f")


def test_copy_rate_is_parsed_for_array_and_pair() -> None:
    text = GOOD.replace('serial = "30095"', 'serial = "30095"\ncopy_rate = "50MiB"', 1)
    text = text.replace('volume = "quorum"', 'volume = "quorum"\ncopy_rate = "1MiB"', 1)
    config = parse_config(text, "f")
    assert config.copy_rate == 50 << 20
    assert [pair.copy_rate for pair in config.pairs] == [1 << 20, None]
    text = text.replace('copy_rate = "1MiB"', 'copy_rate = "unlimited"')
    assert parse_config(text, "f").pairs[0].copy_rate == 0


@pytest.mark.parametrize("rate", ["fast", "63KiB", "0"])
def test_invalid_copy_rate_is_rejected(rate: str) -> None:
    with pytest.raises(UserError, match=r"f: pairs\[0\]\.copy_rate"):
        parse_config(GOOD.replace('volume = "quorum"', f'volume = "quorum"\ncopy_rate = "{rate}"', 1), "f")


def test_read_lease_requires_an_active_active_pair() -> None:
    active_active = GOOD.replace('volume = "data-70"\n\n[events]', 'volume = "data-70"\n{}\n\n[events]')
    witness = '[witness]\nendpoints = ["http://127.0.0.1:2379"]\n'
    (_, pair) = parse_config(active_active.format('active_active = true\nreads = "lease"') + witness, "f").pairs
    assert pair.is_active_active and pair.uses_read_lease
    for option, error in (
        ('reads = "lease"', "requires active_active = true"),
        ('active_active = true\nreads = "x"', "or lease"),
    ):
        with pytest.raises(UserError, match=error):
            parse_config(active_active.format(option) + witness, "f")
