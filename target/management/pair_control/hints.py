"""Recovery hints: the next command to suggest after a rejected request."""

from storage_model.pair.states import Refusal
from storage_model.protocol.pair_json import (
    advise_resync,
    describe_lost_record,
    good_side,
    sides_needing_force,
)
from storage_model.protocol.pair_status import PairStatus, StatusFlag
from storage_model.shell import format_command
from target.api.advice import RESYNC, advise
from target.runtime.output.times import format_time

_HINTS_BY_VERB = {
    ("create", Refusal.RECORD_LOST): (
        "; create the pair from the array that has the data, or add --force --overwrite to discard that data"
    ),
    ("delete", Refusal.OWNED): "; use --force to delete the pair anyway, after which any host can write",
    ("delete", Refusal.RESERVED): "; use --force to drop them too, after which fenced hosts can write again",
    ("delete", Refusal.PEER_UNREACHABLE): (
        "; if its site is lost, keep the pair and run pairvol site replace {peer}. Otherwise use --force to delete the"
        " pair, with its reservations, on this array only"
    ),
    ("delete", Refusal.NOT_CONFIGURED): (
        "; if its disk is lost, keep the pair and run the volume move command that pairvol health shows. Otherwise"
        " use --force to delete the pair, with its reservations, on this array only"
    ),
    ("resync", Refusal.IS_S_VOL): "; run this on the P-VOL's array, {peer}, or swap roles with -swaps",
    ("resync", Refusal.IS_P_VOL): "; run this on the S-VOL's array, {peer}, or swap roles with -swapp --peer",
    ("resync", Refusal.MIRRORING): (
        "; there is nothing to copy. To change the primary site, run pairvol pair swap {name:option} --to SITE;"
        " to compare the replicas, run pairvol volume verify {name:option}"
    ),
    ("verify", Refusal.IS_S_VOL): "; run this at {peer}",
    ("takeover", Refusal.STALE): "; use --incomplete to promote it anyway",
    ("takeover", Refusal.PEER_REACHABLE): "; run pairvol pair swap {name:option} instead",
    ("takeover", Refusal.PEER_UNREACHABLE): "; if it is lost, run pairvol pair takeover {group}",
}
_DEFAULT_HINTS = {
    Refusal.NOT_PAIRED: "; create the pair with pairvol cci paircreate {cci_name:option}",
    Refusal.IS_P_VOL: "; run this at {peer_name}",
    Refusal.IS_S_VOL: "; run this at {peer_name}",
    Refusal.ALREADY_PAIRED: "; to resume replication, run pairvol pair resync {name:option}",
    Refusal.NOT_QUORUM: "; omit --owner",
    Refusal.COPYING: "; wait for the copy with pairvol pair wait {name:option}",
    Refusal.MIRRORING: "; suspend it with pairvol pair split {name:option}",
    Refusal.EPOCH_CHANGED: "; check pairvol status, then retry",
    Refusal.ALREADY_SUSPENDED: "; to overwrite the secondary and resume, run pairvol pair resync {name:option}",
    Refusal.NOT_CONFIGURED: "; both configurations need its [[pairs]] section",
    Refusal.OWNED: "; the primary moves when a host of the other site wins a RESERVE",
    Refusal.VOLUMES_DIFFER: "; see the array logs for the difference, and make both configurations match",
    Refusal.RECORD_LOST: "; only the surviving replica can be the source; see pairvol status at its site",
    Refusal.STORE_GONE: "; see pairvol health for the site and the repair",
    Refusal.OFFLINE: "; see pairvol health for the cause and the commands that repair it",
    Refusal.STALE: "; to use it anyway, run pairvol pair resync {group} --from SITE --incomplete",
    Refusal.RESERVED: "; release them from the hosts first (PERSISTENT RESERVE OUT, CLEAR)",
    Refusal.PEER_UNREACHABLE: "; check the replication link, then retry",
    Refusal.IN_DOUBT: "; it is resolved when the link is back up, so check the link, then retry",
    Refusal.PEER_REACHABLE: "; to change the primary site, run pairvol pair swap {name:option}",
    Refusal.GROUP_DIVIDED: "; pairvol status lists them; select each with --single, or with -d in pairvol cci",
    Refusal.NO_VOTE: "; check pairvol status, then retry",
    Refusal.NOT_ADMIN: "; use -a STATE_DIR on the array's machine, or add admin = true to its [[access]] rule",
    Refusal.BUSY: "; retry",
    Refusal.RESTORING: "; see pairvol status",
    Refusal.WRITABLE_SPLIT: "; see pairvol health",
    Refusal.MISMATCHED: "; see pairvol health",
    Refusal.HALF_COPIED: (
        "; pairvol health names its site. Overwrite it from the other site, or restore it. If no better copy exists,"
        " run pairvol volume accept"
    ),
    Refusal.NO_SNAPSHOT: (
        "; the log of the overwritten site has the cause. Retry, or use pairvol pair resync, which can continue without"
        " the snapshot"
    ),
    Refusal.HAS_DATA: "; to discard that data, add --overwrite",
    Refusal.MAY_HAVE_DATA: "; if it has none that you need, add --overwrite",
    Refusal.HAS_HOSTS: "; log them out (pairvol status -v lists them), or add --overwrite",
    Refusal.WRONG_DIRECTION: (
        "; to copy in the other direction, run the same command at {peer_name}. To discard the data, add --overwrite"
    ),
    Refusal.FENCES_DIFFER: "; choose one with --fence (never, if the pair has automatic failover)",
    Refusal.DISK_FAILED: "; rewrite it from a host or with FORMAT UNIT, or create the pair from the other volume",
}
_NEEDS_RESYNC_SOURCE = (Refusal.SUSPENDED_BY_ERROR, Refusal.BOTH_WRITTEN, Refusal.INCONSISTENT, Refusal.ROLLED_BACK)
_ISOLATION_ADVICE = "free space in that directory or repair its disk, and the array rejoins by itself"


def resync_hint(status: PairStatus) -> str:
    """Return the resync command to suggest for a suspended pair that needs an explicit resync source.

    It names the whole group, whose other members would otherwise resync from their primary.
    """
    commands = {
        side: advise(RESYNC, status.group_name, from_=status.argument_of(side), incomplete=is_incomplete).format()
        for side, is_incomplete in advise_resync(status).items()
    }
    if len(commands) > 1:
        return " or ".join(f"{each} (keep the data of {status.site_of(side)})" for side, each in commands.items())
    ((side, command),) = commands.items()
    return command if good_side(status) else f"{command}, because only {status.site_of(side)} has complete data"


def refusal_hint(verb: str, refusal: Refusal | None, status: PairStatus, name: str = "") -> str:
    """Return the hint to append to a refusal's message, or "". ``status`` is the pair's status before the command.

    ``name`` is the group, if the command applied to one.
    """
    if refusal is None:
        return ""
    if refusal is Refusal.ISOLATED or (status.is_isolated and refusal is Refusal.PEER_UNREACHABLE):
        cause = "" if refusal is Refusal.ISOLATED else f", because {Refusal.ISOLATED.text}"
        return f"{cause}; {_ISOLATION_ADVICE}; until then, use {status.sites.peer}"
    if refusal is Refusal.NOT_PAIRED and status.flags & StatusFlag.QUARANTINED:
        return f"; {describe_lost_record('it was created before', status.peer_name)}"
    if verb == "verify" and refusal in _NEEDS_RESYNC_SOURCE:  # the pair may resync by itself, with no data discarded
        return "; verify it when it is in sync; see pairvol health"

    is_bad_source = verb == "resync" and refusal is Refusal.STALE and sides_needing_force(status)
    if refusal not in _NEEDS_RESYNC_SOURCE and not is_bad_source:
        hint = _HINTS_BY_VERB.get((verb, refusal), _DEFAULT_HINTS.get(refusal, ""))
        return format_command(
            hint,
            peer=status.peer_site or status.peer_serial,
            peer_name=status.peer_name.split(),  # prose, which may have several words
            name=name.split() or status.selector,
            cci_name=name.split() or status.cci_selector,
            group=status.group_name,
        )

    # The operator must name the source of a resync.
    good = good_side(status)
    valid = f"; only {status.site_of(good)} is a valid source" if good else ""
    link = "" if StatusFlag.LINK_UP in status.flags else _link_down_hint(status)
    return f"{valid}; run {resync_hint(status)}{link}"


def general_hint(refusal: Refusal | None) -> str:
    """Return the hint for a refusal of a command that does not concern a pair, or ""."""
    if refusal is None:
        return ""
    hint = _DEFAULT_HINTS.get(refusal, "")
    return format_command(hint, name="NAME", group="NAME", cci_name="NAME", peer_name=("the", "peer"))


def _link_down_hint(status: PairStatus) -> str:
    """Return the suffix for a resync hint while the link is down: the operator must wait until the peer is reachable.

    A resync needs the link, because both arrays must agree on which replica is the source.
    """
    return f", once {status.peer_name} is reachable: the link to it is down"


def format_suspended_since(status: PairStatus) -> str:
    """Return " since TIME" for the failure that suspended the pair, or "" if the time is unknown.

    The time comes from the array's clock and is shown in the local time zone.
    """
    if not status.suspended_at:
        return ""
    return f" since {format_time(status.suspended_at)}"
