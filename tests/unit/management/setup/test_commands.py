"""``pairvol init``, ``join`` and ``token`` without a running array."""

import json
import os
import subprocess
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from storage_model.errors import UserError
from storage_model.options.token import JoinToken
from target.backup.vault.settings import load_settings
from target.cli.main import main
from target.configuration.config import ArrayConfig
from target.configuration.portals import all_portal_groups
from target.iscsi.access import NOBODY
from target.management.setup import witness_access
from target.management.setup.site_directory import Joins, SiteDirectory
from target.testing.harness.processes import ROOT, free_port
from tests.support.configuration import load_configuration

type Run = Callable[[str], dict]
type Refused = Callable[[str], str]


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Run:
    """Run a command line that must succeed, and return its JSON result."""
    monkeypatch.chdir(tmp_path)

    def run(line: str) -> dict:
        assert main([*line.split(), "--json"]) == 0, capsys.readouterr().err
        return json.loads(capsys.readouterr().out)

    return run


@pytest.fixture
def refused(run: Run, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> Refused:
    """Run a command line that must fail with one line and change no file, and return that line."""

    def refused(line: str) -> str:
        before = snapshot(tmp_path)
        assert main(line.split()) == 2
        output, error = capsys.readouterr()
        assert (output, error.count("\n"), snapshot(tmp_path)) == ("", 1, before)
        return error

    return refused


@pytest.fixture
def init() -> str:
    return f"init berlin --address 127.0.0.1 --state-dir a --link-port {free_port()}"


@pytest.fixture
def without_etcd(monkeypatch: pytest.MonkeyPatch) -> None:
    """Accept any etcd without connecting to it. ``test_witness_token.py`` tests that connection."""
    monkeypatch.setattr(witness_access, "_check", AsyncMock())


def snapshot(folder: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file() and path.name != "lock"}


def load(state_dir: str) -> ArrayConfig:
    return load_configuration(["--state-dir", state_dir])[0]


def test_sites_get_distinct_identities_and_admit_no_host(run: Run, init: str) -> None:
    joined = run(f"join Paris_2 --address 127.0.0.2 --state-dir b --http 0.0.0.0:8080 {run(init)['token']}")
    assert joined["status"] == "pending" and Path(joined["http_password_file"]).read_text()
    berlin = load("a")
    paris = load("b")
    assert berlin.serial < paris.serial and paris.iqn == berlin.iqn == f"iqn.2026-11.org.pairvol:disks.{berlin.serial}"
    tags = [[group.tag for group in all_portal_groups(each.portals, each.portal_groups)] for each in (berlin, paris)]
    assert tags == [[1], [2]]
    assert all(rule.initiator == NOBODY for (rule,) in (berlin.access, paris.access))


def test_installations_with_equal_site_names_have_different_target_names(run: Run, init: str) -> None:
    name = run(init)["iqn"]
    assert run(init)["iqn"] == name
    assert run(init.replace("--state-dir a", "--state-dir c"))["iqn"] != name


def test_sites_of_an_earlier_installation_keep_a_target_name_each(run: Run, init: str) -> None:
    name = f"iqn.2026-11.org.pairvol:berlin-{run(init)['serial']}"
    run(f"{init} --target-name {name}")  # the record that version 0.2.0 wrote

    berlin = run(init)
    paris = run(f"join Paris_2 --address 127.0.0.2 --state-dir b {berlin['token']}")
    assert (berlin["iqn"], paris["iqn"]) == (name, f"iqn.2026-11.org.pairvol:paris-2-{paris['serial']}")


@pytest.mark.usefixtures("without_etcd")
def test_repeated_init_keeps_identity_and_settings_and_can_correct_the_address(
    run: Run, init: str, tmp_path: Path
) -> None:
    first = run(f"{init} --witness https://192.0.2.9")
    before = snapshot(tmp_path)
    second = run("init berlin --address 127.0.0.1 --state-dir a")
    assert [path.name for path, data in snapshot(tmp_path).items() if before[path] != data] == ["setup.json"]
    assert first["token"] != second["token"] and second["witness"] == ["https://192.0.2.9:2379"]
    third = run("init berlin --address 127.0.0.3 --state-dir a")
    assert (third["serial"], JoinToken.decode(third["token"]).address.host) == (first["serial"], "127.0.0.3")


@pytest.mark.usefixtures("without_etcd")
def test_directory_of_another_site_is_refused(run: Run, refused: Refused, init: str) -> None:
    token = run(init)["token"]
    foreign = run(init.replace("--state-dir a", "--state-dir c"))["token"]
    run(f"join paris --address 127.0.0.2 --state-dir b {token}")
    assert "belongs to site berlin; choose an empty" in refused("init rome --address 127.0.0.1 --state-dir a")
    assert "belongs to site berlin" in refused(f"join paris --address 127.0.0.2 --state-dir a {token}")
    assert "which is joining" in refused("init paris --address 127.0.0.2 --state-dir b")
    assert "this token is not for" in refused(f"join paris --address 127.0.0.2 --state-dir b {foreign}")
    assert "where you ran pairvol init" in refused("site token --state-dir b")
    Path("old").mkdir()
    Path("old/metadata.sqlite").touch()
    assert "did not set up" in refused("init rome --address 127.0.0.1 --state-dir old")
    with SiteDirectory(Path("a")).try_lock():
        assert "an array is running" in refused(f"{init} --iscsi-port 1")
        assert "stop the array first" in refused(f"{init} --witness http://192.0.2.9")
        assert run(init)["token"]


def test_bad_input_gets_one_line_and_changes_nothing(run: Run, refused: Refused, init: str) -> None:
    first = run(init)
    token = first["token"]
    join = "join paris --state-dir b --address"
    expired = replace(JoinToken.decode(token), expires_at=1).encode()
    for line, message in {
        f"{join} 127.0.0.2 {token[:-1]}": "mistyped or incomplete",
        f"{join} 127.0.0.2 {expired}": "has expired; for a new token, run at berlin: pairvol site token",
        f"{join} 127.0.0.1 --link-port {first['link'].split(':')[1]} {token}": "another --address or --link-port",
        f"{join} 127.0.0.2 --link-port 3260 {token}": "cannot share port 3260",
        f"{join} 127.0.0.2 --file db {token}": "give VOLUME=PATH",
        f"{join} 127.0.0.2:3260 {token}": "without a port",
        f"{join} 0.0.0.0 {token}": "the address that the other site connects to",
        f"join berlin --state-dir b --address 127.0.0.2 {token}": "give this site another name",
        f"{init} --iscsi-port 0": "not a port number",
        f"{init} --witness 192.0.2.9": "'192.0.2.9' is neither a witness token nor an http or https URL",
        init.replace("berlin", "a/b"): "SITE",
    }.items():
        assert message in refused(line), line


def test_password_in_a_witness_url_is_not_repeated(refused: Refused, init: str) -> None:
    line = refused(f"{init} --witness http://etcd:swordfish@192.0.2.9")
    assert "must not contain an account" in line and "swordfish" not in line


@pytest.mark.usefixtures("without_etcd")
def test_init_that_crashes_at_any_write_is_completed_by_repeating_it(
    run: Run, init: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    replace_file = SiteDirectory._replace_file
    allowed = 0

    def crash(*arguments) -> None:
        nonlocal allowed
        if (allowed := allowed - 1) == -1:
            raise SystemError("crash")
        replace_file(*arguments)

    monkeypatch.setattr(SiteDirectory, "_replace_file", crash)
    for writes in range(4):
        allowed = writes
        line = f"{init} --witness http://192.0.2.9 --state-dir {writes}"
        with pytest.raises(SystemError):
            run(line)
        serial = run(line)["serial"]
        assert load(str(writes)).serial == serial and load(str(writes)).witness is not None


def test_container_starts_an_initialised_site_without_further_options(tmp_path: Path) -> None:
    (tmp_path / "pairvol").write_text('#!/bin/sh\necho pairvol "$@"\n')
    (tmp_path / "pairvol").chmod(0o755)

    def started(*arguments: str) -> str:
        environment = {"PATH": f"{tmp_path}:{os.defpath}", "PAIRVOL_STATE_DIR": "."}
        command = ["sh", str(ROOT / "scripts/service/container-entrypoint"), *arguments]
        return subprocess.check_output(command, env=environment, cwd=tmp_path, text=True, timeout=60).strip()

    assert started() == "pairvol serve --portal 0.0.0.0:3260 --state-dir . --volume 1G"
    assert started("--access", "initiator=a").endswith(". --volume 1G --access initiator=a")
    assert started("--access=initiator=a", "--volume", "2G").endswith(". --access=initiator=a --volume 2G")
    assert started("init", "berlin") == "pairvol init berlin"
    SiteDirectory(tmp_path).save_joins(Joins())
    assert started() == "pairvol serve"


@pytest.mark.parametrize("options", ["", "--vault"])
def test_site_behind_nat_listens_locally_and_announces_its_public_address(
    run: Run, refused: Refused, options: str
) -> None:
    line = f"init oslo --address 203.0.113.7 --state-dir a {options}"
    assert "behind NAT, add --listen 0.0.0.0" in refused(line)
    result = run(f"{line} --listen 127.0.0.1:4000")
    config = load("a")
    assert config.portals == (("127.0.0.1", 3260),) and config.portal_groups[0].advertise == ("203.0.113.7:3260",)
    directory = SiteDirectory(Path("a"))
    if options:
        settings = load_settings(directory)
        assert settings is not None and (settings.listen, result["vault"]) == (("127.0.0.1", 4000), "203.0.113.7:3264")
    else:
        setup = directory.load_record().setup
        assert setup is not None and setup.local_link_address == ("127.0.0.1", 4000)
        assert JoinToken.decode(result["token"]).address == ("203.0.113.7", 3262)


def test_file_may_add_to_a_site_but_not_set_what_a_command_has(run: Run, init: str) -> None:
    def load_with(text: str) -> ArrayConfig:
        Path("extra.toml").write_text(text)
        return load_configuration(["--state-dir", "a", "--config", "extra.toml"])[0]

    run(f"{init} --http 127.0.0.1:8080")
    config = load_with(
        '[array]\ncopy_rate = "1MiB"\n[http]\nhosts = ["san"]\n[[portal_groups]]\ntag = 1\nalua = "standby"'
    )
    assert (config.site, config.copy_rate, config.http.hosts) == ("berlin", 1 << 20, ("san",))
    for text in ('[array]\nsite = "rome"', '[array]\nportals = ["127.0.0.2:1"]', '[http]\nlisten = "127.0.0.1:1"'):
        with pytest.raises(UserError, match=r"extra\.toml: .* is already set by a pairvol command; remove it"):
            load_with(text)
