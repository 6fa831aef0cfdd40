"""The health function: levels, findings and suggested commands for the facts of two sites."""

import time
from dataclasses import replace

import pytest

from storage_model.pair.protection import Protection
from storage_model.pair.states import PairRole, PairState
from storage_model.protocol.pair_status import HostService, PairStatus, StatusFlag
from target.api.advice import RESYNC, Fix, advise
from target.api.health_report import Health, Kind, Level
from target.api.site_facts import (
    CauseKind,
    CertificateFacts,
    DiskState,
    EndpointFacts,
    FileSystemFacts,
    LinkFacts,
    ReadFailure,
    Service,
    SiteFacts,
    UnfinishedPoint,
    VolumeFacts,
    WitnessFacts,
)
from target.health.evaluate import evaluate_health
from target.health.findings.sites import check_witness
from target.health.selection import select_volumes
from tests.support.health import P_VOL, format_health, format_status, mask_advice_id

GIB = 1 << 30
DAY = 86400
URL = "https://192.0.2.9:2379"
DB = VolumeFacts("db", 0, 100 * GIB, "db")
LINK = LinkFacts("berlin", "30096", is_up=True)
WITNESS = WitnessFacts(is_needed=True, is_configured=True, is_usable=True, endpoints=(EndpointFacts(URL, ""),))
PARIS = SiteFacts("paris", "30095", (DB,), LINK, WITNESS)
BERLIN = SiteFacts("berlin", "30096", (DB,), LinkFacts("paris", "30095", is_up=True), WITNESS)
MIRRORED = replace(
    P_VOL,
    state=PairState.PAIR,
    flags=StatusFlag.CONFIGURED | StatusFlag.LINK_UP,
    size_bytes=DB.size_bytes,
    pair_name="db",
    group_name="shop",
    volume_name="db",
    is_active_active=True,
    protection=Protection.PROTECTED,
)
SUSPENDED = replace(MIRRORED, state=PairState.PSUE, flags=StatusFlag.CONFIGURED, protection=Protection.DISCONNECTED)
CUT_OFF = replace(PARIS, link=replace(LINK, is_up=False))


def evaluate(local: SiteFacts = PARIS, peer: SiteFacts | None = BERLIN, status: PairStatus = MIRRORED) -> Health:
    pairs = {each.pair: replace(status, pair_name=each.pair) for each in local.volumes if each.pair}
    return evaluate_health(local, peer, pairs, 0.0)


def with_volume(site: SiteFacts, volume: VolumeFacts) -> SiteFacts:
    return replace(site, volumes=(volume,))


def kinds(health: Health) -> list[Kind]:
    return [finding.kind for finding in health.findings]


def commands(health: Health) -> list[str]:
    return [mask_advice_id(fix.command) for finding in health.findings for fix in finding.fixes]


def test_status_of_a_protected_pair_names_the_sites_and_the_witness() -> None:
    assert format_status(evaluate()) == [
        "paris     this site",
        "berlin    connected",
        "witness   192.0.2.9:2379, usable from paris and berlin",
        "",
        "VOLUME  LUN  SIZE       USED     MODE           GROUP  PRIMARY  SERVED AT      STATE",
        "db      0    100.0 GiB  unknown  active/active  shop   paris    paris, berlin  in sync, protected",
        "",
        "HEALTHY: paris and berlin are connected; 1 volume",
    ]


@pytest.mark.parametrize(
    ("witness", "text"),
    [
        (WitnessFacts(is_needed=True), "not configured"),
        (WitnessFacts(is_needed=True, is_configured=True), "not usable"),  # LUN masking hides the endpoints
        (replace(WITNESS, is_usable=False), "192.0.2.9:2379, not usable"),
    ],
)
def test_status_tells_a_missing_witness_from_an_unusable_one(witness: WitnessFacts, text: str) -> None:
    health = evaluate(replace(PARIS, witness=witness), replace(BERLIN, witness=witness))
    assert f"witness   {text}" in format_status(health)


def test_loss_of_peer_and_witness_is_no_service_with_a_conditional_takeover() -> None:
    def at(hour: int, minute: int, second: int) -> float:
        return time.mktime((2020, 1, 2, hour, minute, second, 0, 0, -1))

    refused = EndpointFacts(URL, "Connection refused", at(1, 40, 0))
    paris = replace(
        with_volume(PARIS, replace(DB, service=Service.REFUSED, service_since=at(3, 12, 9), is_current=False)),
        link=replace(LINK, is_up=False, since=at(3, 12, 7)),
        witness=WitnessFacts(is_needed=True, reason="Connection refused", endpoints=(refused,)),
        refusing_endpoints=(URL,),
    )
    health = evaluate(paris, None, replace(SUSPENDED, role=PairRole.S_VOL, host_service=HostService.NONE))
    assert health.level.number == 2
    assert [line.replace("2020-01-02 ", "") for line in format_health(health)] == [
        "NO SERVICE at paris since 03:12:09: berlin: no answer; not served: db",
        "  berlin    no answer since 03:12:07; it may be down, or may continue alone",
        "  witness   192.0.2.9:2379 has refused connections since 01:40:00",
        "  db        hosts are refused at paris since 03:12:09;"
        " this replica may be stale, if berlin has continued alone",
        "  Stop the hosts that have used berlin. If berlin is certainly off: pairvol pair takeover shop",
    ]
    assert Health.from_json(health.as_json()) == health


@pytest.mark.parametrize(
    ("flag", "cause"),
    [
        (StatusFlag.QUARANTINED, "rolled back: paris has an earlier state and rejects host I/O"),
        (StatusFlag.DISK_FAILED, "disk failed: the replica at paris has lost writes"),
    ],
)
def test_headline_names_the_damage_of_a_refused_volume_rather_than_the_link(flag: StatusFlag, cause: str) -> None:
    paris = with_volume(CUT_OFF, replace(DB, service=Service.REFUSED, is_current=False))
    health = evaluate(paris, None, replace(SUSPENDED, flags=SUSPENDED.flags | flag, host_service=HostService.NONE))
    assert health.format_headline() == f"NO SERVICE at paris: {cause}; not served: db"


def test_headline_does_not_blame_the_link_for_a_local_volume() -> None:
    scratch = VolumeFacts("scratch", 1, GIB, service=Service.REFUSED, cause="the restore has not finished")
    health = evaluate(replace(CUT_OFF, volumes=(DB, scratch)), None, SUSPENDED)
    assert health.format_headline() == "NO SERVICE at paris: the restore has not finished; not served: scratch"


@pytest.mark.parametrize("is_unclean", [False, True])
def test_primary_is_not_advised_as_the_source_after_an_unclean_stop(is_unclean):
    status = replace(SUSPENDED, flags=SUSPENDED.flags | StatusFlag.LINK_UP)
    health = evaluate(with_volume(PARIS, replace(DB, has_stopped_uncleanly=is_unclean)), BERLIN, status)
    assert any("--from paris" in command for command in commands(health)) != is_unclean


def test_survivor_is_at_risk_and_has_the_only_current_replica() -> None:
    health = evaluate(CUT_OFF, None, replace(SUSPENDED, flags=SUSPENDED.flags | StatusFlag.PEER_STALE))
    assert (health.level, kinds(health)) == (Level.AT_RISK, [Kind.LINK_DOWN, Kind.STALE, Kind.ONLY_REPLICA])
    assert health.findings[-1].describe() == "paris has the only current replica; stopping paris stops service"
    assert commands(health) == ["pairvol site replace berlin"]


@pytest.mark.parametrize(
    ("flag", "subject"),
    [(StatusFlag.PEER_STALE, "berlin"), (StatusFlag.PEER_SUPERSEDED, "berlin"), (StatusFlag.NONE, "the volume")],
)
def test_outlook_of_a_suspended_pair_names_what_resyncs(flag: StatusFlag, subject: str) -> None:
    health = evaluate(CUT_OFF, None, replace(SUSPENDED, flags=SUSPENDED.flags | flag))
    assert f"; {subject} resyncs when the replicas reconnect" in "\n".join(format_health(health))


def test_target_of_a_copy_reports_the_progress_and_that_it_depends_on_the_peer() -> None:
    copying = replace(MIRRORED, role=PairRole.S_VOL, state=PairState.COPY, differing_bytes=25 * GIB)
    health = evaluate(with_volume(PARIS, replace(DB, is_current=False)), BERLIN, replace(copying, bytes_per_second=GIB))
    assert [finding.text for finding in health.findings] == [
        "copying: 75% done, 25.0 GiB left, about 25 s",
        "berlin has the only current replica",
    ]


def test_source_of_a_copy_reports_its_rate_limit() -> None:
    copying = replace(MIRRORED, role=PairRole.P_VOL, state=PairState.COPY, differing_bytes=25 * GIB, copy_rate=20 << 20)
    assert evaluate(PARIS, BERLIN, copying).findings[0].text.endswith("25.0 GiB left; throttled to 20.0 MiB/s")
    assert "throttled" not in evaluate(PARIS, BERLIN, replace(copying, role=PairRole.S_VOL)).findings[0].text


def test_pairs_with_the_same_problem_share_one_finding_and_can_be_selected() -> None:
    many = tuple(VolumeFacts(f"v{lun}", lun, GIB, f"p{lun}") for lun in range(256))
    split = replace(MIRRORED, state=PairState.PSUS, is_active_active=False, protection=Protection.NONE)
    pairs = {each.pair: replace(split, pair_name=each.pair, group_name=each.pair) for each in many}
    health = evaluate_health(replace(PARIS, volumes=many), None, pairs, 0.0)
    assert health.findings[0].subject == "v0, v1, v2 and 253 more" and len(commands(health)) == 256
    assert len(format_health(health)) == 6
    selected = select_volumes(health, ["v7"])
    assert [finding.volumes for finding in selected.findings] == [("v7",)] * 2
    assert commands(selected) == ["pairvol pair resync p7"]


def test_selection_keeps_a_chain_of_commands_that_also_names_other_volumes() -> None:
    volumes = tuple(VolumeFacts(f"v{lun}", lun, GIB, f"p{lun}") for lun in range(3))
    split = replace(MIRRORED, state=PairState.PSUS, is_active_active=False, protection=Protection.NONE)
    pairs = {each.pair: replace(split, pair_name=each.pair, group_name=each.pair) for each in volumes}
    health = evaluate_health(replace(PARIS, volumes=volumes), None, pairs, 0.0)
    chain = Fix.of("To resume", advise(RESYNC, "p0"), advise(RESYNC, "p1"))
    health = replace(health, findings=(replace(health.findings[0], fixes=(chain,)),))

    assert commands(select_volumes(health, ["v1"])) == [chain.command]
    assert commands(select_volumes(health, ["v2"])) == []


def test_advice_to_resync_says_if_it_can_discard_newer_data() -> None:
    def first_condition(local: SiteFacts, status: PairStatus) -> str:
        return next(fix.condition for finding in evaluate(local, None, status).findings for fix in finding.fixes)

    split = replace(MIRRORED, state=PairState.PSUS, is_active_active=False, protection=Protection.NONE)
    writable = replace(split, flags=split.flags | StatusFlag.S_VOL_WRITABLE)
    assert first_condition(PARIS, split) == "To resume"
    assert first_condition(PARIS, writable) == "To resume and discard all writes at berlin"
    survivor = replace(PARIS, link=replace(LINK, is_up=False, rebuilds=(advise(RESYNC, "shop", from_="paris"),)))
    fenced = with_volume(survivor, replace(DB, service=Service.REFUSED, is_current=False))
    assert first_condition(survivor, SUSPENDED) == "To rebuild it from paris"
    assert first_condition(fenced, SUSPENDED) == "If the data of berlin is lost, to rebuild it from paris"


def test_retired_array_suggests_no_resync() -> None:
    retired = replace(PARIS, link=replace(LINK, is_up=False, retirement="berlin has replaced this array"))
    status = replace(SUSPENDED, flags=SUSPENDED.flags | StatusFlag.QUARANTINED)
    health = evaluate(with_volume(retired, replace(DB, service=Service.REFUSED)), None, status)
    assert Kind.RETIRED in kinds(health) and not commands(health)


def test_output_is_short_even_if_each_volume_has_another_cause() -> None:
    many = tuple(VolumeFacts(f"v{lun}", lun, GIB, service=Service.OFFLINE, cause=f"file {lun}") for lun in range(256))
    assert len(format_health(evaluate(replace(PARIS, volumes=many)))) == 11


def test_offline_replica_is_no_service_at_its_site_and_a_risk_at_the_other() -> None:
    offline = replace(DB, service=Service.OFFLINE, cause="db.vol is missing", is_current=False)
    here = evaluate(with_volume(PARIS, offline), BERLIN, replace(SUSPENDED, host_service=HostService.OFFLINE))
    assert here.format_headline() == "NO SERVICE at paris: db.vol is missing; not served: db"
    assert commands(here) == [
        "pairvol config reload",
        "pairvol volume move db --site paris",
        "pairvol volume move db --file PATH",
    ]
    there = evaluate(
        replace(PARIS, link=replace(LINK, pairs_only_here=("db",))), with_volume(BERLIN, offline), SUSPENDED
    )
    assert there.level is Level.AT_RISK and Kind.ONE_SITE_ONLY not in kinds(there)
    assert there.findings[0].describe() == "offline at berlin; db.vol is missing"


def test_new_disk_is_suggested_only_for_the_time_when_the_peer_is_connected() -> None:
    lines = format_health(evaluate(with_volume(CUT_OFF, replace(DB, service=Service.OFFLINE)), None, SUSPENDED))
    assert "  If the disk at paris is lost, once berlin is connected: pairvol volume move db --site paris" in lines


def test_new_disk_for_the_only_current_replica_names_the_loss_and_accepts_it() -> None:
    status = replace(SUSPENDED, flags=StatusFlag.CONFIGURED | StatusFlag.PEER_STALE)
    lines = format_health(evaluate(with_volume(PARIS, replace(DB, service=Service.OFFLINE)), status=status))
    assert any(
        mask_advice_id(each).endswith(
            "and with it the writes that berlin lacks and the WWID: pairvol volume move db --site paris"
            " --accept data:db --accept host_disk:db --advice ID"
        )
        for each in lines
    )


def test_stalled_replica_gets_a_new_disk_instead_of_a_resync() -> None:
    status = replace(SUSPENDED, flags=MIRRORED.flags | StatusFlag.PEER_STALE)
    health = evaluate(peer=with_volume(BERLIN, replace(DB, disk=DiskState.STALLED)), status=status)
    assert commands(health) == ["pairvol volume move db --site berlin"]


def test_restore_of_an_invalid_snapshot_can_only_be_aborted() -> None:
    restore = advise("snapshot restore", "db", "one")
    volume = replace(
        DB, service=Service.REFUSED, cause_kind=CauseKind.RESTORE, restore=restore, can_continue_restore=False
    )
    status = replace(SUSPENDED, flags=MIRRORED.flags)
    assert commands(evaluate(with_volume(PARIS, volume), status=status)) == [
        "pairvol snapshot restore db one --abort --accept data:db --advice ID"
    ]


def test_no_new_disk_is_suggested_for_a_volume_that_is_offline_because_of_its_group() -> None:
    offline = replace(DB, service=Service.OFFLINE, cause="shop needs logs", cause_kind=CauseKind.GROUP)
    assert commands(evaluate(with_volume(PARIS, offline), BERLIN, SUSPENDED)) == ["pairvol config reload"]


def test_split_brain_has_the_only_resync_commands_of_its_group() -> None:
    paris = replace(PARIS, volumes=(DB, VolumeFacts("logs", 1, GIB, "logs")))
    logs = replace(SUSPENDED, pair_name="logs", flags=MIRRORED.flags | StatusFlag.PEER_SUPERSEDED)
    db = replace(logs, pair_name="db", flags=logs.flags | StatusFlag.SPLIT_BRAIN)
    lines = format_health(evaluate_health(paris, BERLIN, {"db": db, "logs": logs}, 0.0))
    assert "use the data of paris, so choosing berlin also discards what they write now" in lines[1]
    assert [line for line in lines if "pairvol" in line] == [
        "  To keep the data of paris: pairvol pair resync shop --from paris",
        "  To keep the data of berlin: pairvol pair resync shop --from berlin",
    ]


def test_witness_that_was_never_set_up_is_not_called_lost() -> None:
    missing = WitnessFacts(is_needed=True, reason="the configuration has no [witness]")
    health = evaluate(replace(PARIS, witness=missing), replace(BERLIN, witness=missing))
    assert "  If you have started a witness at a third site: pairvol witness set TOKEN" in format_health(health)


def test_witness_is_replaced_after_the_lost_peer() -> None:
    paris = replace(CUT_OFF, witness=WitnessFacts(is_needed=True, reason="Connection refused", is_configured=True))
    fix = "  If the witness is lost for good, after berlin has returned or been replaced: pairvol witness set TOKEN"
    assert fix in format_health(evaluate(paris, None, SUSPENDED))


def test_unpaired_volume_that_is_offline_at_the_peer_is_no_service() -> None:
    berlin = replace(BERLIN, volumes=(DB, VolumeFacts("scratch", 1, GIB, service=Service.OFFLINE)))
    assert evaluate(peer=berlin).format_headline() == "NO SERVICE at berlin: not served: scratch"


@pytest.mark.parametrize("service", [Service.HELD, Service.REFUSED, Service.OFFLINE])
def test_outdated_report_of_the_peer_is_ignored_once_the_pair_replicates(service: Service) -> None:
    assert evaluate(peer=with_volume(BERLIN, replace(DB, service=service))).level is Level.HEALTHY


def test_standby_replica_is_healthy_until_its_p_vol_is_unreachable() -> None:
    standby = replace(DB, service=Service.STANDBY)
    passive = replace(MIRRORED, role=PairRole.S_VOL, is_active_active=False, protection=Protection.NONE)
    assert evaluate(with_volume(PARIS, standby), BERLIN, passive).level is Level.HEALTHY
    armed = replace(passive, state=PairState.PSUS, flags=passive.flags | StatusFlag.QUORUM)
    assert evaluate(with_volume(PARIS, standby), BERLIN, armed).level is Level.HEALTHY
    lost = replace(passive, state=PairState.PSUE, flags=StatusFlag.CONFIGURED, host_service=HostService.NONE)
    health = evaluate(with_volume(CUT_OFF, standby), None, lost)
    assert (health.level, commands(health)) == (Level.NO_SERVICE, ["pairvol pair takeover shop"])


def test_interrupted_commands_are_reported() -> None:
    unpaired = replace(MIRRORED, role=PairRole.SMPL, state=PairState.SMPL, protection=Protection.NONE)
    assert commands(evaluate(status=unpaired)) == ["pairvol cci paircreate db"]
    one_sided = evaluate(replace(PARIS, link=replace(LINK, pairs_only_at_peer=("logs",))))
    assert one_sided.summary == "logs: the pair is configured at berlin, but not at paris"
    grown = with_volume(PARIS, replace(DB, peer_size_bytes=200 * GIB))
    assert commands(evaluate(grown)) == ["pairvol volume grow db 200GiB"]


@pytest.mark.parametrize("peer_size_bytes", [None, DB.size_bytes, 200 * GIB])
def test_failed_growth_is_reported_once_with_its_cause(peer_size_bytes: int | None) -> None:
    volume = replace(DB, growth_problem="no space", peer_size_bytes=peer_size_bytes)
    (finding,) = evaluate(with_volume(PARIS, volume)).findings
    assert (finding.kind, finding.describe()) == (Kind.SIZES_DIFFER, "the pair is smaller than its volumes; no space")


def test_witness_problem_of_one_site_names_that_site_and_does_not_suggest_a_new_witness() -> None:
    failed = WitnessFacts(is_needed=True, reason="timeout", endpoints=(EndpointFacts(URL, "no response in time"),))
    health = evaluate(peer=replace(BERLIN, witness=failed))
    assert health.list_causes() == ("witness: 192.0.2.9:2379 has failed (no response in time); seen from berlin",)
    assert not commands(health)
    both = evaluate(replace(PARIS, witness=failed), replace(BERLIN, witness=failed))
    assert (kinds(both), commands(both)) == ([Kind.WITNESS_UNUSABLE], ["pairvol witness set TOKEN"])


def test_failed_endpoint_is_a_risk_although_the_witness_is_usable() -> None:
    witness = replace(WITNESS, endpoints=(*WITNESS.endpoints, EndpointFacts("https://192.0.2.10:2379", "timeout")))
    assert kinds(evaluate(replace(PARIS, witness=witness))) == [Kind.WITNESS_ENDPOINT]


def test_failed_witness_is_no_risk_without_active_active_volumes_unless_it_has_lied() -> None:
    witness = replace(WITNESS, is_needed=False, is_usable=False, reason="timeout")
    (finding,) = check_witness([replace(PARIS, witness=witness)])
    assert (finding.kind, finding.level) == (Kind.WITNESS_UNUSABLE, Level.HEALTHY)
    finding, _ = check_witness([replace(PARIS, witness=replace(witness, false_key="pairvol/mark/1"))])
    assert (finding.kind, finding.level) == (Kind.WITNESS_FALSE_RECORD, Level.AT_RISK)


@pytest.mark.parametrize(
    ("total", "free", "unallocated", "has_state", "is_low"),
    [
        (500, 250, 10240, True, False),  # overcommitted, but half empty
        (4000, 100, 1, True, False),  # nearly full, but with room for all that the array can write
        (500, 0, 0, False, False),  # full of fully provisioned volumes
        (500, 20, 100, False, True),
        (500, 0.1, 0, True, True),
        (0.1, 0.05, 0, True, False),  # small, and half empty
    ],
)
def test_space_is_low_if_the_file_system_is_nearly_full_and_the_array_can_fill_it(
    total: float, free: float, unallocated: int, has_state: bool, is_low: bool
) -> None:
    file_system = FileSystemFacts("/srv", int(total * GIB), int(free * GIB), unallocated * GIB, has_state)
    assert kinds(evaluate(peer=replace(BERLIN, file_systems=(file_system,)))) == [Kind.LOW_SPACE] * is_low


@pytest.mark.parametrize(("days", "texts"), [(31, []), (12, ["expires in 12 days"]), (-1, ["has expired"])])
def test_certificate_that_both_sites_use_is_reported_once(days: int, texts: list[str]) -> None:
    certificates = (CertificateFacts("link certificate of berlin", days * DAY),)
    health = evaluate(replace(PARIS, link_certificates=certificates), replace(BERLIN, link_certificates=certificates))
    assert [finding.text for finding in health.findings] == [f"the link certificate of berlin {each}" for each in texts]
    assert commands(health)[:1] == ["pairvol site rekey link"] * len(texts)


def test_slow_disk_and_stale_lun_sessions_of_the_peer_are_reported() -> None:
    health = evaluate(peer=with_volume(BERLIN, replace(DB, disk=DiskState.SLOW, stale_hosts=("iqn.2026-11.org.a:a",))))
    assert [(each.kind, each.site) for each in health.findings] == [
        (Kind.STALE_LUN_MAPPING, "berlin"),
        (Kind.DISK_SLOW, "berlin"),
    ]


def test_restricted_facts_have_no_path_no_address_and_no_other_volume() -> None:
    paris = replace(
        PARIS,
        volumes=(
            replace(DB, cause="/secret/db.vol", unfinished_point=UnfinishedPoint("db", "/secret is full", False)),
            VolumeFacts("secret", 1, GIB, "secret"),
        ),
        link=replace(LINK, down_reason="secret", pairs_only_here=("secret",), pairs_only_at_peer=("secret",)),
        file_systems=(FileSystemFacts("/secret", 1, 1),),
        isolation="/secret is full",
        orphans=("secret",),
    )
    shown = repr(paris.restrict_to(paris.volumes[:1]))
    assert "secret" not in shown and "192.0.2.9" not in shown


@pytest.mark.parametrize(
    "document", [[], {}, {"name": 1, "serial": ""}, {"name": "", "serial": "", "volumes": [{"service": "new"}]}]
)
def test_malformed_facts_are_rejected(document: object) -> None:
    with pytest.raises(ValueError, match="malformed site facts"):
        SiteFacts.from_json(document)


@pytest.mark.parametrize("seen", [StatusFlag.NONE, StatusFlag.SPLIT_BRAIN], ids=["before handshake", "after handshake"])
def test_takeovers_at_both_sites_are_a_split_brain_without_a_resync_command(seen: StatusFlag) -> None:
    paris = with_volume(PARIS, replace(DB, service=Service.REFUSED, is_current=False, has_taken_over=True))
    fenced = replace(SUSPENDED, flags=SUSPENDED.flags | StatusFlag.PEER_SUPERSEDED | StatusFlag.QUARANTINED | seen)
    health = evaluate(paris, with_volume(BERLIN, replace(DB, has_taken_over=True)), fenced)
    assert Kind.SPLIT_BRAIN in kinds(health) and Kind.ONLY_REPLICA not in kinds(health)
    assert commands(health) == [
        "pairvol cci pairsplit -S shop --force --advice ID && pairvol cci paircreate shop --overwrite"
    ]
    assert "has an earlier state" not in "".join(format_health(health))


def test_unreadable_disk_of_the_only_current_replica_is_no_service_and_is_not_replaced() -> None:
    unreadable = with_volume(PARIS, replace(DB, read_failure=ReadFailure(0, is_whole_disk=True)))
    stale = with_volume(BERLIN, replace(DB, is_current=False))
    health = evaluate(unreadable, stale, replace(MIRRORED, state=PairState.COPY))

    assert health.format_headline() == "NO SERVICE at paris: disk reads fail at paris; not served: db"
    assert not health.findings[0].fixes
    assert health.volumes[0].service[0] is Service.REFUSED


def test_unreadable_disk_of_a_site_that_forwards_its_reads_is_only_a_risk() -> None:
    unreadable = with_volume(BERLIN, replace(DB, is_current=False, read_failure=ReadFailure(0, is_whole_disk=True)))
    health = evaluate(PARIS, unreadable, replace(MIRRORED, state=PairState.PSUE, is_active_active=True))

    assert health.format_headline().startswith("AT RISK") and Kind.DISK_UNREADABLE in kinds(health)
    assert health.volumes[0].service == (Service.READ_WRITE, Service.READ_WRITE)


@pytest.mark.parametrize("read_failure", [None, ReadFailure(0, is_whole_disk=True)])
def test_unreplicated_volume_whose_store_is_gone_is_no_service(read_failure: ReadFailure | None) -> None:
    gone = replace(DB, pair="", store_problem="db.img: Stale file handle", read_failure=read_failure)
    health = evaluate_health(SiteFacts(PARIS.site, PARIS.serial, (gone,)), None, {}, 0.0)

    cause = "disk failed: the file system or device of the store at paris is gone"
    assert health.format_headline() == f"NO SERVICE at paris: {cause}; not served: db"
    assert len(health.findings) == 1
    assert health.volumes[0].service == (Service.REFUSED,)
