"""The settings that change what an initiator sees: the login keys, and a volume's vendor, product and revision."""

from pathlib import Path

import pytest

from storage_model.errors import UserError
from target.array.serving.unit_description import make_identity
from target.configuration.config import config_document, read_document
from target.configuration.options import parse_volume_option
from target.configuration.reload import volume_changes
from target.scsi.unit.logical_unit import UnitIdentity
from tests.support.configuration import load_configuration, parse_config

CONFIG = """
array = {serial = "30095"}
volumes = [{name = "v", size = "1M", vendor = "ACME", product = "Big disk", revision = "1.0"}]
login = {MaxBurstLength = 4096, HeaderDigest = "CRC32C", DefaultTime2Wait = 0}
"""
PAIR = """
remote_copy = {listen = "a:1", peer = "b:1", peer_serial = "30096"}
pairs = [{name = "p", volume = "v"}]
"""


def test_settings_survive_rendering_and_options_override_single_keys(tmp_path: Path) -> None:
    config = parse_config(CONFIG, "f")
    assert config.volumes[0].inquiry_fields == {"vendor": "ACME", "product": "Big disk", "revision": "1.0"}
    assert read_document(config_document(config), "f") == config
    (file := tmp_path / "a.toml").write_text(CONFIG)
    login = load_configuration(["--config", str(file), "--login", "MaxBurstLength=512"])[0].login
    assert dict(login) == {"MaxBurstLength": "512", "HeaderDigest": "CRC32C", "DefaultTime2Wait": "0"}


def test_vendor_and_product_do_not_change_the_wwid() -> None:
    identity = make_identity(parse_volume_option("64M,vendor=ACME,product=LUN", 0), "30095-0", "30095-0")
    assert (identity.vendor, identity.product, identity.revision) == ("ACME", "LUN", "0001")
    assert identity.unit_designators() == UnitIdentity("30095-0").unit_designators()


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("--volume 1M,vendor=ACMECORP1", "vendor = 'ACMECORP1' must be 1 to 8 printable ASCII characters"),
        ("--volume 1M,lun=7 --volume 1M,lun=7", "LUN 7 is used twice"),
        ("--login ChapChallengeLength=15", "must be 16 to 1024"),
        ("--login ChapChallengeLength=1025", "must be 16 to 1024"),
        ("--login TargetAlias=Reject", "is a reserved value"),
        ("--login TargetAlias=a\0b", "must be printable text"),
        (f"--login TargetAlias={'ä' * 128}", "1 to 255 bytes"),
        ("--volume 1M,product=Größe", "product = 'Größe' must be 1 to 16 printable ASCII"),
        ("--volume 1M,revision=\x7f", "must be 1 to 4 printable ASCII"),
        ("--login MaxBurstLenght=512", "'MaxBurstLenght' is not one of .*DataDigest, .*did you mean MaxBurstLength"),
        ("--login MaxBurstLength=511", "--login: MaxBurstLength = 511 must be 512 to 16777215"),
        ("--login MaxOutstandingR2T", "must be a whole number from 1 to 64"),
        ("--login MaxOutstandingR2T=\udc80", "must be a whole number from 1 to 64"),
        ("--login InitialR2T=True", "must be Yes or No"),
        ("--login MaxBurstLength=512 --login FirstBurstLength=1024", "FirstBurstLength=1024 exceeds MaxBurstLength"),
    ],
)
def test_invalid_option_is_rejected_with_the_valid_choices(arguments: str, message: str) -> None:
    with pytest.raises(UserError, match=message):
        load_configuration(["--volume", "1M", *arguments.split()])


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (CONFIG.replace("CRC32C", "MD5"), "f: login.HeaderDigest = 'MD5' must be CRC32C or None"),
        (CONFIG.replace("ACME", ""), r"f: volumes\[0\].vendor = '' must be 1 to 8"),
        (CONFIG + PAIR, r"f: pairs\[0\].volume = 'v' sets vendor, .* remove that setting"),
    ],
)
def test_invalid_file_is_rejected(text: str, message: str) -> None:
    with pytest.raises(UserError, match=message):
        parse_config(text, "f")


def test_reload_cannot_change_the_settings() -> None:
    config = parse_config(CONFIG, "f")
    with pytest.raises(UserError, match=r"\[login\] cannot change while the array runs"):
        volume_changes(config, parse_config(CONFIG.replace("4096", "8192"), "f"))
    with pytest.raises(UserError, match="vendor of volume v cannot change while the array runs"):
        volume_changes(config, parse_config(CONFIG.replace("ACME", "OTHER"), "f"))


def test_invalid_login_option_is_rejected_although_a_later_one_replaces_it() -> None:
    with pytest.raises(UserError, match="MaxBurstLength = 1 must be 512 to"):
        load_configuration(["--volume=1MiB", "--login=MaxBurstLength=1", "--login=MaxBurstLength=512"])
