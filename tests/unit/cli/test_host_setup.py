"""The parts of a host's setup script that need no iSCSI. ``tests/system/linux/test_attach.py`` runs all of it."""

import re
import subprocess
from dataclasses import replace
from pathlib import Path

import pytest

from storage_model.errors import UserError
from storage_model.options.address import Address
from storage_model.options.token import ShimToken
from target.api.commands.hosts import HostAddResult, HostPaths, HostShim, HostVolume, Portal
from target.catalog.catalog import Account
from target.cli.host_setup.script import format_script
from target.cli.systemd import UNITS

pytestmark = pytest.mark.sample("one case")

BERLIN = HostPaths("berlin", "iqn.first", (Portal("192.0.2.1:3260", 1),), (HostVolume("db", 0, "3a"),), False)
OSLO = HostPaths("oslo", "iqn.second", (Portal("192.0.2.7:3260", 1),), (HostVolume("db", 0, "3b"),), False)


def make_host(*sites: HostPaths) -> HostAddResult:
    return HostAddResult("iqn.2026-11.org.example:no-such-host", None, False, (), None, None, sites, (), None)


def run_sh(script: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(["/bin/sh"], input=script, capture_output=True, text=True, timeout=30)


def replace_steps(host: HostAddResult, commands: str) -> str:
    """Return a script that has the host's settings and the functions, but runs ``commands``."""
    definitions, end = format_script(host).split("set_up_host </dev/null")
    return f"{definitions}set -eu; {commands}{end}"


def declare_volumes(site: HostPaths, directory: Path) -> dict[str, str]:
    """Write the udev rules to ``directory``, and return the text of all its files by name."""
    fakes = f"RULES={directory}/name; iscsiadm() {{ :; }}; multipath() {{ :; }}"
    result = run_sh(replace_steps(make_host(site), f"{fakes}; each_volume declare_volume"))
    assert result.returncode == 0, result.stderr
    return {file.name: file.read_text() for file in directory.iterdir()}


def test_truncated_script_does_nothing_and_fails() -> None:
    script = replace_steps(make_host(BERLIN), "echo ran")
    assert run_sh(script).stdout == "ran\n"
    for length in (*range(1, len(script), 499), len(script) - 1):
        result = run_sh(script[:length])
        assert result.returncode and not result.stdout, length


def test_script_for_another_host_names_the_failed_step() -> None:
    result = run_sh(format_script(make_host(BERLIN)))
    assert result.returncode == 1 and "failed to check the host: " in result.stderr


@pytest.mark.parametrize(("ending", "is_accepted"), [("\n", True), ("\r\n", True), ("2\r\n", False)])
def test_initiator_name_may_end_with_cr_lf(tmp_path: Path, ending: str, is_accepted: bool) -> None:
    host = make_host(BERLIN)
    (tmp_path / "name").write_text(f"InitiatorName={host.name}{ending}")
    script = replace_steps(host, "id() { echo 0; }; iscsiadm() { :; }; udevadm() { :; }; step=a; check_host")
    result = run_sh(script.replace("/etc/iscsi/initiatorname.iscsi", str(tmp_path / "name")))
    assert ("has another name" not in result.stderr) == is_accepted


@pytest.mark.parametrize("secret", ["-abc", "a;echo b", "a'\"$(echo b)", "a\necho b\x1b[2J"])
def test_secret_reaches_the_shell_unchanged(secret: str) -> None:
    script = replace_steps(replace(make_host(BERLIN), chap=Account("user", secret)), 'printf %s "$chap_secret"')
    assert all(line.isprintable() for line in script.split("\n"))
    assert run_sh(script).stdout == secret


@pytest.mark.parametrize("value", ['a", RUN+="b', "../a", "a\nb", "*", "-a"])
def test_hostile_peer_cannot_write_a_udev_rule(value: str) -> None:
    for site in (
        replace(BERLIN, volumes=(HostVolume(value, 0, "3a"),)),
        replace(BERLIN, volumes=(HostVolume("db", 0, value),)),
        replace(BERLIN, target=value),
        replace(BERLIN, site=value),
    ):
        with pytest.raises(UserError, match="a udev rule cannot contain"):
            format_script(make_host(site))


def test_script_is_refused_while_the_site_of_the_shim_is_absent() -> None:
    host = make_host(replace(BERLIN, volumes=(HostVolume("quorum", 0, "3a", needs_shim=True),)))
    with pytest.raises(UserError, match="paris, which is not connected"):
        format_script(replace(host, near="paris", absent_site="paris"))


@pytest.mark.parametrize(
    ("in_token", "tried"),
    [
        ("192.0.2.1", ["192.0.2.1:3260", "198.51.100.1:3260"]),
        ("berlin.example.org", ["berlin.example.org:3260", "192.0.2.1:3260", "198.51.100.1:3260"]),
    ],
)
def test_shim_tries_the_address_in_its_token_and_then_each_portal(in_token: str, tried: list[str]) -> None:
    """A host may be unable to resolve the name of its site."""
    site = replace(BERLIN, portals=(*BERLIN.portals, Portal("198.51.100.1:3260", 1)))
    token = ShimToken("iqn.host", Address(in_token, 3260), site.target, ())
    host = replace(make_host(site), shim=HostShim(token.encode(), "berlin"))

    fakes = "systemctl() { false; }; pairvol() { echo $usage; false; }; step=start"
    messages = run_sh(replace_steps(host, f"{fakes}; usage=--quorum-only; start_shim")).stderr
    assert re.findall(r"skipping the portal (\S+) for the shim", messages) == tried
    assert "is older than on the array" in run_sh(replace_steps(host, f"{fakes}; usage=; start_shim")).stderr


def test_two_disks_with_one_name_get_their_sites_as_suffixes() -> None:
    listed = run_sh(replace_steps(make_host(OSLO, BERLIN), "each_volume echo")).stdout
    assert listed == "db@berlin 3a data 0\ndb@oslo 3b data 0\n"


def test_only_a_volume_with_confirmed_reads_gets_a_read_ahead(tmp_path: Path) -> None:
    volumes = (HostVolume("db", 0, "3a", has_confirmed_reads=True), HostVolume("log", 1, "3b"))
    rules = declare_volumes(replace(BERLIN, volumes=volumes), tmp_path)
    assert '"*mpath-3a", ATTR{queue/read_ahead_kb}!="????*", ATTR{queue/read_ahead_kb}="1024"' in rules["name-db.rules"]
    assert "read_ahead" not in rules["name-log.rules"]


def test_second_pair_of_sites_takes_no_name_from_the_first(tmp_path: Path) -> None:
    first = declare_volumes(BERLIN, tmp_path)
    both = declare_volumes(OSLO, tmp_path)
    assert both["name-db.rules"] == first["name-db.rules"]
    assert '"mpath-3b", SYMLINK+="pairvol/db@oslo"' in both["name-db@oslo.rules"]
    assert declare_volumes(BERLIN, tmp_path) == declare_volumes(OSLO, tmp_path) == both


def test_disk_keeps_its_suffix_while_the_site_of_its_namesake_is_absent(tmp_path: Path) -> None:
    fakes = f"RULES={tmp_path}/name; iscsiadm() {{ :; }}; multipath() {{ :; }}"
    run_sh(replace_steps(make_host(BERLIN, OSLO), f"{fakes}; each_volume declare_volume"))

    host = replace(make_host(OSLO), absent_site="berlin")
    assert run_sh(replace_steps(host, f"{fakes}; each_volume choose_name")).stdout == "db@oslo\n"


@pytest.mark.parametrize(("present_wwid", "is_refused"), [("3a", False), ("", False), ("3later", True)])
def test_script_from_before_a_restore_removes_no_disk(present_wwid: str, is_refused: bool) -> None:
    fakes = f"list_old_paths() {{ echo sda; }}; query_wwid() {{ echo {present_wwid}; }}"
    steps = "step=test; each_volume() { :; }; fail_queued_io() { echo removing; exit; }; remove_old_disks"
    result = run_sh(replace_steps(make_host(BERLIN), f"{fakes}; {steps}"))
    assert ("print it again" in result.stderr, "removing" in result.stdout) == (is_refused, not is_refused)


@pytest.mark.parametrize(("section", "is_kept"), [("devices", True), ("blacklist_exceptions", False)])
def test_only_a_device_section_counts_as_own_settings(tmp_path: Path, section: str, is_kept: bool) -> None:
    file = tmp_path / "multipath.conf"
    file.write_text(f'devices {{\n}}\n{section} {{\n  device {{\n    vendor "PAIRVOL"\n  }}\n}}\n')
    result = run_sh(replace_steps(make_host(BERLIN), f"MULTIPATH_CONF={file}; has_own_settings PAIRVOL"))
    assert (result.returncode == 0) == is_kept


def test_host_gets_a_copy_of_the_login_unit_until_it_has_a_shim(tmp_path: Path) -> None:
    unit = tmp_path / "pairvol-login.service"
    fakes = f'OWN_LOGIN_UNIT={unit}; has_repeated_logins() {{ :; }}; quietly() {{ echo "$@"; }}'
    result = run_sh(replace_steps(make_host(BERLIN), f"{fakes}; install_login_unit"))
    assert result.stdout == "systemctl enable pairvol-login\n", result.stderr
    assert unit.read_text().partition("\n")[2] == (UNITS / unit.name).read_text()

    result = run_sh(replace_steps(make_host(BERLIN), f"{fakes}; shim_token=a; install_login_unit"))
    assert result.stdout == "systemctl reenable pairvol-login\n" and not unit.exists()


def test_file_of_the_administrator_is_kept(tmp_path: Path) -> None:
    (tmp_path / "name-db.rules").write_text("# mine\n")
    assert declare_volumes(BERLIN, tmp_path) == {"name-db.rules": "# mine\n"}


@pytest.mark.parametrize(
    ("states", "status", "message"),
    [
        ("first=disabled; second=enabled", 0, ""),
        ("first=enabled; second=masked", 0, ""),
        ("first=disabled; second=; user=enabled", 0, ""),
        ("first=; second=disabled", 1, "run systemctl enable second\n"),
        ("first=enabled-runtime; second=alias", 1, "run systemctl enable first\n"),
        ("first=masked; second=enabled", 1, "run systemctl unmask first && systemctl enable first\n"),
        ("first=; second=static", 0, "cannot tell whether first starts at boot"),
    ],
)
def test_service_must_be_enabled_under_one_of_its_names(states: str, status: int, message: str) -> None:
    """The service ``user`` depends on each unit."""
    fakes = 'query_unit_state() { eval echo "\\$${1%.service}"; }; systemctl() { echo a.target user.service; }'
    steps = f"step=test; user=disabled; {states}; check_starts_at_boot 'first second'"
    result = run_sh(replace_steps(make_host(BERLIN), f"{fakes}; {steps}"))
    assert result.returncode == status
    assert message in result.stderr and bool(message) == bool(result.stderr)


@pytest.mark.parametrize(
    ("line", "state", "status"),
    [("iscsid.startup = start", "disabled", 0), ("iscsid.startup = start", "masked", 1), ("", "disabled", 1)],
)
def test_iscsid_must_start_at_boot_or_on_demand(tmp_path: Path, line: str, state: str, status: int) -> None:
    file = tmp_path / "iscsid.conf"
    file.write_text(f"# iscsid.startup = example\n{line}\n")
    fakes = f"step=test; ISCSID_CONF={file}; query_unit_state() {{ echo {state}; }}; systemctl() {{ :; }}"
    assert run_sh(replace_steps(make_host(BERLIN), f"{fakes}; check_iscsid")).returncode == status


FAKE_ISCSIADM = r"""
iscsiadm() {
    case "$*" in
        '-m session') cat "$SESSIONS"/*/line ;;
        '-m node') ls "$records" | sed 's/$/ iqn.first/' ;;
        *--logout) return 2 ;;
        *-o\ delete) rm "$records/$6" ;;
        *$LOGIN_RETRIES*) for value; do :; done; echo "$value" >"$records/$6" ;;
        *--login) case " $reachable " in *" $6 "*) add_session "$6" LOGGED_IN ;; *) return 8 ;; esac ;;
        *-o\ new) echo 5 >"$records/$6" ;;
        *-o\ update* | *--rescan) ;;
        *) cat "$records/$6" >/dev/null && echo "node.startup = automatic\n$LOGIN_RETRIES = $(cat "$records/$6")" ;;
    esac
}
add_session() {
    mkdir "$SESSIONS/session${1%%:*}"
    echo "tcp: [${1%%:*}] $1 ${3:-iqn.first} (non-flash)" >"$SESSIONS/session${1%%:*}/line"
    echo "$2" >"$SESSIONS/session${1%%:*}/state"
}
"""
"""A record is a file that holds its login retries. A session's number is the address of its portal."""
FIRST, SECOND, FORMER = "1:1,1", "2:1,1", "3:1,1"
BOTH = f"reachable='{FIRST} {SECOND}'"


def run_with_records(directory: Path, records: dict[str, int], commands: str) -> tuple[int, str, dict[str, int]]:
    """Return the status, the messages and the records' retries on a host whose default is 5. Only FIRST answers."""
    for name in ("records", "sessions"):
        (directory / name).mkdir()
    for portal, retries in records.items():
        (directory / "records" / portal).write_text(f"{retries}\n")
    (directory / "iscsid.conf").write_text("node.session.initial_login_retry_max = 5\n")

    site = replace(BERLIN, portals=(Portal("1:1", 1), Portal("2:1", 1)))
    settings = f"cd {directory}; records=records; SESSIONS=sessions; ISCSID_CONF=iscsid.conf; reachable={FIRST}"
    settings += "; has_repeated_logins() { false; }"
    result = run_sh(replace_steps(make_host(site), f"step=test; {settings}; {FAKE_ISCSIADM}{commands}"))
    after = {file.name: int(file.read_text()) for file in (directory / "records").iterdir()}
    return result.returncode, result.stderr, after


@pytest.mark.parametrize(
    ("host", "before", "status", "after", "skipped"),
    [
        pytest.param(BOTH, {}, 0, {FIRST: 5, SECOND: 5}, [], id="all portals answer"),
        pytest.param(
            f"{BOTH}; has_repeated_logins() {{ :; }}", {FIRST: 5}, 0, {FIRST: 1, SECOND: 1}, [], id="unit repeats them"
        ),
        pytest.param(":", {}, 0, {FIRST: 5}, [SECOND], id="new portal is dropped"),
        pytest.param(":", {SECOND: 5}, 0, {FIRST: 5, SECOND: 1}, [SECOND], id="earlier login stays"),
        pytest.param(
            f"add_session {SECOND} FAILED", {SECOND: 5}, 0, {FIRST: 5, SECOND: 1}, [SECOND], id="failed session"
        ),
        pytest.param(BOTH, {FIRST: 20, SECOND: 1}, 0, {FIRST: 20, SECOND: 5}, [], id="skipped portal is back"),
        pytest.param("reachable=", {}, 1, {FIRST: 1, SECOND: 1}, [], id="whole site is down"),
        pytest.param("shim_portal=2:1", {}, 1, {FIRST: 5, SECOND: 1}, [], id="shim is down"),
        pytest.param(BOTH, {FORMER: 5}, 0, {FIRST: 5, SECOND: 5, FORMER: 1}, [FORMER], id="former address"),
        pytest.param(
            f"{BOTH}; absent_site=paris", {FORMER: 5}, 0, {FIRST: 5, SECOND: 5, FORMER: 5}, [], id="absent site"
        ),
        pytest.param(
            f"{BOTH}; add_session {FORMER} LOGGED_IN", {FORMER: 5}, 0, {FIRST: 5, SECOND: 5, FORMER: 5}, [], id="NAT"
        ),
    ],
)
def test_only_a_portal_that_answers_may_delay_the_boot(
    tmp_path: Path, host: str, before: dict[str, int], status: int, after: dict[str, int], skipped: list[str]
) -> None:
    ended, messages, records = run_with_records(tmp_path, before, f"{host}; renew_login() {{ :; }}; set_up_logins")
    assert (ended, records) == (status, after), messages
    assert re.findall(r"skipping .*portal (\d:1,1)", messages) == skipped


@pytest.mark.parametrize(
    ("meanwhile", "message"),
    [
        (":", "restarting iscsid"),
        (f"add_session {FORMER} LOGGED_IN iqn.other", "would disturb other targets"),
        ("is_agent_running() { :; }", "iscsid must restart, but the volumes are in use"),
    ],
)
def test_one_restart_of_iscsid_ends_all_stuck_sessions_unless_it_would_disturb(tmp_path, meanwhile, message):
    """iscsid has not yet begun to recover the second session, and knows nothing of it."""
    fakes = f"""{BOTH}; shim_token=token; was_idle=true; is_agent_running() {{ false; }}
        has_current_accounts() {{ false; }}
        systemctl() {{ cat limited >>restarts; rm -r sessions/*; }}
        limit_reconnection() {{ echo $2 >>limited; }}"""
    sessions = f"add_session {FIRST} FAILED; add_session {SECOND} LOGGED_IN"
    steps = f"{fakes}; {sessions}; each_login renew_login; {meanwhile}; abandon_sessions"
    status, messages, _ = run_with_records(tmp_path, {FIRST: 5, SECOND: 5}, steps)

    assert message in messages
    if message == "restarting iscsid":
        assert status == 0 and sorted((tmp_path / "restarts").read_text().split()) == [FIRST, SECOND]
        assert [state.read_text() for state in tmp_path.glob("sessions/*/state")] == ["LOGGED_IN\n"] * 2
    else:
        assert status and not (tmp_path / "restarts").exists()


@pytest.mark.parametrize(("change", "status"), [("is_service_running", 0), ("is_agent_running", 1)])
def test_later_check_ignores_open_disks_but_notices_a_standby_that_has_won(change: str, status: int) -> None:
    idle = "step=test; shim_token=token; is_service_running() { false; }; is_agent_running() { false; }"
    steps = f"require_no_service first; {change}() {{ true; }}; require_no_service second"
    result = run_sh(replace_steps(make_host(BERLIN), f"{idle}; {steps}"))
    assert result.returncode == status
    assert ("second, but the volumes are in use" in result.stderr) == bool(status)


@pytest.mark.parametrize(("open_seconds", "status"), [(2, 0), (40, 0), (3600, 1)])
def test_disk_that_udev_keeps_open_briefly_is_not_in_use(open_seconds: int, status: int) -> None:
    """Each wait for udev counts as 30 s, so the second case is a disk that udev opens after the first wait."""
    fakes = (
        "step=test; now=0; iscsiadm() { false; }; list_sessions() { echo 1; }; list_names() { echo sda; }; "
        "udevadm() { now=$((now + ${2#--timeout=})); }; "
        f"is_in_use() {{ [ $now -lt {open_seconds} ]; }}"
    )
    result = run_sh(replace_steps(make_host(BERLIN), f"{fakes}; require_no_service reason"))
    assert result.returncode == status, result.stderr
    assert ("the volumes are in use" in result.stderr) == bool(status)


@pytest.mark.parametrize(
    ("reached", "error"),
    [
        ("127.0.0.1:3261,1 198.51.100.1:3260,1", ""),
        ("127.0.0.1:3261,1", "there is no session with berlin at 192.0.2.1:3260,1 198.51.100.1:3260,1"),
        ("192.0.2.1:3260,1", "there is no session with berlin through the shim"),
    ],
)
def test_node_needs_its_shim_and_one_direct_session_with_its_site(reached, error):
    site = replace(BERLIN, portals=(*BERLIN.portals, Portal("198.51.100.1:3260", 1)))
    token = ShimToken("iqn.host", Address("192.0.2.1", 3260), site.target, ())
    host = replace(make_host(site), shim=HostShim(token.encode(), "berlin"))

    fakes = f'iscsiadm() {{ for portal in {reached}; do echo "tcp: [1] $portal {site.target}"; done; }}'
    result = run_sh(replace_steps(host, f"{fakes}; step=a; earlier_logins=; each_site check_site"))
    assert bool(result.returncode) == bool(error) and error in result.stderr


OWN_ENTRY = 'multipaths {\n\tmultipath {\n\t\twwid "%s"\n\t\tno_path_retry "queue"\n\t}\n}\n'


@pytest.mark.parametrize(
    ("override", "entries", "is_accepted"),
    [
        ('no_path_retry "fail"', "", False),
        ("no_path_retry 16", "", False),
        ("no_path_retry 16", OWN_ENTRY % "3other", False),
        ("no_path_retry 16", OWN_ENTRY % "3a", True),
        ('no_path_retry "queue"', "", True),
        ('user_friendly_names "yes"', "", True),
    ],
)
def test_override_that_ends_the_queueing_is_refused(tmp_path, override, entries, is_accepted):
    settings = tmp_path / "settings"
    settings.write_text(f'defaults {{\n\tno_path_retry "fail"\n}}\noverrides {{\n\t{override}\n}}\n{entries}')
    steps = f"multipath() {{ cat {settings}; }}; step=check; each_volume check_queueing"
    result = run_sh(replace_steps(make_host(BERLIN), steps))
    assert (result.returncode, "section overrides" in result.stderr) == ((0, False) if is_accepted else (1, True))
