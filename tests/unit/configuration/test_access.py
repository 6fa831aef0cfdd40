"""Access rules in the configuration file and in ``--access``, and secrets from files and the environment."""

import os
import re
from dataclasses import replace
from ipaddress import ip_network
from pathlib import Path
from typing import Any

import pytest

from storage_model.errors import UserError
from storage_model.options.secret import Secret, SecretSource
from storage_model.process.secret_files import read_secret
from target.configuration.access import NO_AUTH, AccessConfig, ChapConfig, check_luns
from target.configuration.config import read_document
from target.configuration.credentials import load_access_rules
from target.configuration.options import parse_access_option
from target.configuration.schema import Origin
from target.iscsi.access import AccessRule
from target.iscsi.chap import ChapAccount
from target.scsi.unit.lun_mask import LunMask, Role
from target.testing.harness.processes import ROOT
from tests.support.configuration import load_configuration, parse_config

ACCOUNTS: dict[str, Any] = {
    "chap_user": "host",
    "chap_secret_file": "/etc/pairvol/secrets/host",
    "mutual_user": "array",
    "mutual_secret_env": "ARRAY_SECRET",
}
FULL = AccessConfig(
    initiator="iqn.2026-11.org.example:host-*",
    addresses=(ip_network("127.0.0.0/8"), ip_network("::1/128")),
    luns=(0, 1),
    read_only=True,
    **ACCOUNTS,
)

TABLES = """
[array]
[[volumes]]
name = "a"
size = "1MiB"
[[volumes]]
name = "b"
size = "1MiB"

[[access]]
initiator = "iqn.2026-11.org.example:host-*"
addresses = ["127.0.0.0/8", "::1"]
luns = [1, 0, 1]
read_only = true
chap_user = "host"
chap_secret_file = "secrets/host"
mutual_user = "array"
mutual_secret_env = "ARRAY_SECRET"

[[access]]
"""
OPTION = (
    "initiator=iqn.2026-11.org.example:host-*,address=127.0.0.0/8,address=::1,lun=0,lun=1,read-only,"
    "chap-user=host,chap-secret-file=/etc/pairvol/secrets/host,mutual-user=array,mutual-secret-env=ARRAY_SECRET"
)


def test_access_tables_are_parsed() -> None:
    """A relative secret path is resolved against the directory of the configuration file."""
    assert parse_config(TABLES, "/etc/pairvol/site.toml").access == (FULL, AccessConfig())


def test_example_access_file_is_valid() -> None:
    file = ROOT / "scripts" / "examples" / "access.toml"
    hosts, shims, backup = parse_config(file.read_text(encoding="utf-8"), str(file)).access
    assert hosts.chap is not None and hosts.chap.secret.file == str(file.parent / "secrets" / "host")
    assert hosts.mutual is not None and shims.chap is not None and shims.mutual is None
    assert (backup.luns, backup.read_only, backup.chap) == ((1,), True, None)


def test_access_option_is_parsed() -> None:
    assert parse_access_option(OPTION) == FULL
    assert parse_access_option("initiator=*") == AccessConfig()


def test_access_options_replace_the_rules_of_the_file(tmp_path: Path) -> None:
    file = tmp_path / "array.toml"
    file.write_text(TABLES)
    config, _ = load_configuration(["--config", str(file), "--access", "initiator=*:a", "--access", "lun=1"])
    assert [(rule.initiator, rule.luns) for rule in config.access] == [("*:a", None), ("*", (1,))]


def test_volumes_are_resolved_by_name_and_an_unknown_name_grants_nothing() -> None:
    rules = ["--access", "volume=b,volume=gone,admin", "--access", "volume=gone"]
    config, _ = load_configuration(["--volume", "1MiB,name=a", "--volume", "1MiB,name=b", *rules])
    masks = [rule.mask for rule in load_access_rules(config.access, volumes=config.volumes)[0]]
    assert masks == [LunMask(frozenset({1}), role=Role.ADMIN), LunMask(frozenset())]


@pytest.mark.parametrize(
    ("option", "warns"),
    [("admin", True), ("admin,address=0.0.0.0/0", True), ("admin,address=::1", False), ("read-only", False)],
)
def test_admin_rule_open_to_everybody_logs_a_warning(
    option: str, warns: bool, caplog: pytest.LogCaptureFixture
) -> None:
    load_access_rules([parse_access_option(option)])
    assert ("admin = true without CHAP" in caplog.text) is warns


def test_no_rule_is_no_restriction() -> None:
    config, _ = load_configuration(["--volume", "1MiB"])
    assert config.access == () and load_access_rules(config.access) == ((), AccessRule())


@pytest.mark.parametrize(
    ("text", "network"),
    [
        ("192.0.2.7", "192.0.2.7/32"),
        ("::ffff:192.0.2.0/120", "192.0.2.0/24"),
        ("::ffff:192.0.2.7", "192.0.2.7/32"),
        ("::/0", "::/0"),
        ("2001:db8::/96", "2001:db8::/96"),
    ],
)
def test_addresses_are_normalized_to_networks(text: str, network: str) -> None:
    """An IPv4-mapped IPv6 network becomes an IPv4 network, so that it matches IPv4 clients."""
    assert parse_access_option(f"address={text}").addresses == (ip_network(network),)


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("initiator = ''", "access[0].initiator = '' must be an iSCSI name or a shell pattern"),
        (f"initiator = '{'x' * 224}'", "must be an iSCSI name or a shell pattern"),
        ("initiator = 7", "access[0].initiator = 7 must be text"),
        ("addresses = []", "access[0].addresses = [] must name at least one network"),
        ("addresses = ['localhost']", "access[0].addresses: 'localhost' is not a network"),
        ("addresses = ['10.0.0.1/8']", "access[0].addresses: '10.0.0.1/8' is not a network"),
        ("addresses = '::1'", "access[0].addresses = '::1' must be a list"),
        ("luns = [-1]", "access[0].luns: -1 is not a LUN"),
        ("luns = [true]", "access[0].luns: True is not a LUN"),
        ("luns = [16384]", "access[0].luns: 16384 is not a LUN"),
        ("luns = [3]", "access[0]: no volume has LUN 3; add the volume or correct the rule"),
        ("read_only = 'yes'", "access[0].read_only = 'yes' must be true or false"),
        ("chap_secret = 'hush'", "access[0].chap_secret is not a known key"),
        ("chap_user = 'a'", "access[0].chap_secret_file or access[0].chap_secret_env must be set"),
        ("chap_user = ''\nchap_secret_env = 'A'", "access[0].chap_user must be 1 to 255 bytes of printable text"),
        ("chap_user = 'a\\u0000'\nchap_secret_env = 'A'".replace("'", '"'), "access[0].chap_user must be 1 to 255"),
        ("chap_secret_file = 'a'", "access[0].chap_user is missing"),
        (
            "chap_user = 'a'\nchap_secret_file = 'a'\nchap_secret_env = 'A'",
            "access[0].chap_secret_file or access[0].chap_secret_env must be set, not both",
        ),
        ("chap_user = 'a'\nchap_secret_env = 'A B'", "access[0].chap_secret_env must be the name of an environment"),
        ("mutual_user = 'a'\nmutual_secret_env = 'A'", "mutual_user requires chap_user"),
    ],
)
def test_invalid_access_table_gives_a_one_line_error(line: str, message: str) -> None:
    text = f"[array]\n[[volumes]]\nname = 'a'\nsize = '1MiB'\n[[access]]\n{line}\n"
    with pytest.raises(UserError) as raised:
        parse_config(text, "a.toml")
    assert str(raised.value).startswith("a.toml: ") and message in str(raised.value)
    assert "\n" not in str(raised.value) and "hush" not in str(raised.value)


@pytest.mark.parametrize(
    ("option", "message"),
    [
        ("", "'' is not one of initiator="),
        ("chap-secret=hush", "'chap-secret' is not one of"),
        ("initiator", "initiator needs a value (initiator=…)"),
        ("chap-user=,chap-secret-file=hush", "chap-user needs a value (chap-user=…)"),
        ("read-only=hush", "read-only takes no value"),
        ("initiator=a,initiator=b", "initiator is given twice"),
        ("address=x", "address: 'x' is not a network"),
        ("lun=x", "lun: 'x' is not a LUN"),
        ("chap-user=a", "chap-secret-file or chap-secret-env must be set"),
        ("chap-user=a,chap-secret-file=hush,chap-secret-env=B", "must be set, not both"),
        ("mutual-user=a,mutual-secret-env=B", "mutual-user requires chap-user"),
        ("chap-secret-env=hush", "chap-user is missing"),
    ],
)
def test_invalid_access_option_gives_an_error_without_the_secret(option: str, message: str) -> None:
    """The value of an unknown key may be a secret, so the error must not repeat it."""
    with pytest.raises(UserError) as raised:
        parse_access_option(option, 1)
    assert str(raised.value).startswith("--access (number 2): ") and message in str(raised.value)
    assert "hush" not in str(raised.value)


def test_rule_with_an_unknown_lun_is_rejected() -> None:
    with pytest.raises(
        UserError, match=r"^--access \(number 1\): no volume has LUN 4; add the volume or correct the rule$"
    ):
        check_luns([parse_access_option("lun=0,lun=4")], {0, 1})


def test_too_many_rules_are_rejected() -> None:
    with pytest.raises(UserError, match="1025 access rules, at most 1024"):
        read_document({"array": {}, "access": [{}] * 1025}, "a.toml")


# ------------------------------------------------------------------------------------------------------ the secrets


@pytest.fixture
def secret_file(tmp_path: Path) -> Path:
    path = tmp_path / "secret"
    path.write_text("correct horse battery\n")
    path.chmod(0o600)
    return path


def source(path: Path) -> SecretSource:
    return SecretSource(file=str(path), key_label="a.toml: key")


def test_secret_from_a_file(secret_file: Path) -> None:
    assert read_secret(source(secret_file)) == Secret(b"correct horse battery")


def test_secret_from_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOST_SECRET", "correct horse battery")
    assert read_secret(SecretSource(variable="HOST_SECRET")) == Secret(b"correct horse battery")
    with pytest.raises(UserError, match=r"^a: environment variable HOST_SECRETS is not set; export HOST_SECRETS "):
        read_secret(SecretSource(variable="HOST_SECRETS", key_label="a"))


@pytest.mark.parametrize("mode", [0o644, 0o640, 0o604, 0o622])
def test_secret_file_accessible_to_other_users_is_rejected(secret_file: Path, mode: int) -> None:
    secret_file.chmod(mode)
    with pytest.raises(UserError) as raised:
        read_secret(source(secret_file))
    assert str(raised.value) == (f"a.toml: key: {secret_file} is accessible to other users; chmod 600 {secret_file}")
    secret_file.chmod(0o600)  # the suggested fix works
    read_secret(source(secret_file))


def test_missing_secret_file_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(UserError, match=r"^a\.toml: key: .*/nothing: No such file or directory; correct the path"):
        read_secret(source(tmp_path / "nothing"))


def test_directory_or_fifo_as_secret_file_is_rejected(tmp_path: Path) -> None:
    """Opening a FIFO that has no writer must not block the array."""
    fifo = tmp_path / "fifo"
    os.mkfifo(fifo, 0o600)
    for path in (tmp_path, fifo):
        with pytest.raises(UserError, match=r"; name a file, not a"):
            read_secret(source(path))


def test_oversized_secret_file_is_rejected(secret_file: Path) -> None:
    secret_file.write_bytes(b"x" * (1 << 20))
    with pytest.raises(UserError, match="12 to 255 bytes"):
        read_secret(source(secret_file))


DISCOVERY = """
[discovery]
chap_user = "host"
chap_secret_file = "secrets/host"
mutual_user = "array"
mutual_secret_env = "ARRAY_SECRET"
"""


def test_discovery_chap_is_parsed_from_section_and_option() -> None:
    """Without a ``[discovery]`` section, discovery needs no authentication."""
    assert parse_config(TABLES, "/etc/pairvol/site.toml").discovery == NO_AUTH == ChapConfig()
    assert parse_config(TABLES + DISCOVERY, "/etc/pairvol/site.toml").discovery == ChapConfig(**ACCOUNTS)
    option = OPTION.partition("read-only,")[2]
    assert load_configuration(["--volume", "1MiB", "--discovery", option])[0].discovery == ChapConfig(**ACCOUNTS)


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ('chap_user = "host"', "", "f.toml: discovery.chap_user is missing; it is required when a secret is set"),
        ('chap_user = "host"', 'initiator = "x"\nchap_user = "host"', "f.toml: discovery.initiator is not a known key"),
        ('chap_secret_file = "secrets/host"', "", "f.toml: discovery.chap_secret_file or discovery.chap_secret_env"),
        ("[discovery]", "[[discovery]]", "f.toml: discovery = "),
    ],
)
def test_invalid_discovery_section_is_rejected(old: str, new: str, message: str) -> None:
    with pytest.raises(UserError, match="^" + re.escape(message)):
        parse_config(TABLES + DISCOVERY.replace(old, new), "f.toml")


@pytest.mark.parametrize(
    ("option", "message"),
    [
        ("initiator=x", "--discovery: 'initiator' is not one of chap-user=…"),
        ("", "--discovery: '' is not one of chap-user=…"),
        ("chap-user=host", "--discovery: chap-secret-file or chap-secret-env must be set"),
        ("mutual-user=a,mutual-secret-file=b", "--discovery: mutual-user requires chap-user"),
    ],
)
def test_invalid_discovery_option_is_rejected(option: str, message: str) -> None:
    with pytest.raises(UserError, match="^" + re.escape(message)):
        load_configuration(["--volume", "1MiB", "--discovery", option])


def test_mutual_discovery_secret_must_differ_from_chap_secrets(
    secret_file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("ARRAY_SECRET", "staple and so on")
    rule = AccessConfig(chap_user="host", chap_secret_file=str(secret_file), origin=Origin("rule 0"))
    discovery = ChapConfig(
        chap_user="array",
        chap_secret_env="ARRAY_SECRET",
        mutual_user="host",
        mutual_secret_file=str(secret_file),
        origin=Origin("discovery"),
    )
    with pytest.raises(UserError, match=r"^discovery: the mutual secret is also the CHAP secret of rule 0"):
        load_access_rules([rule], discovery)


def test_rules_are_loaded_with_their_secrets(secret_file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ARRAY_SECRET", "staple and so on")
    configs = [
        replace(AccessConfig(**ACCOUNTS), initiator="*:a", luns=(1, 2), chap_secret_file=str(secret_file)),
        AccessConfig(read_only=True),
        AccessConfig(initiator="*:b"),
    ]
    assert load_access_rules(configs)[0] == (
        AccessRule(
            "*:a",
            (),
            LunMask(frozenset({1, 2})),
            ChapAccount("host", Secret(b"correct horse battery")),
            ChapAccount("array", Secret(b"staple and so on")),
        ),
        AccessRule(mask=LunMask(None, True)),
        AccessRule("*:b", mask=LunMask()),
    )


@pytest.mark.parametrize("same_rule", [True, False])
def test_same_secret_for_both_directions_is_rejected(secret_file: Path, same_rule: bool) -> None:
    """RFC 7143 §9.2.1. The check applies within a rule and across rules."""
    other = secret_file.with_name("other")
    other.write_text("staple and so on")
    other.chmod(0o600)
    first = AccessConfig(chap_user="host", chap_secret_file=str(secret_file), origin=Origin("rule 0"))
    second = AccessConfig(
        chap_user="host",
        chap_secret_file=str(secret_file if same_rule else other),
        mutual_user="array",
        mutual_secret_file=str(secret_file),
        origin=Origin("rule 1"),
    )
    with pytest.raises(UserError, match=r"^rule 1: the mutual secret is also the CHAP secret of rule [01]") as raised:
        load_access_rules([first, second])
    assert "horse" not in str(raised.value)
