"""The log lines of operator commands, with their origin and outcome. The event history records them. [IO]"""

import asyncio
import logging
from collections import Counter
from collections.abc import Callable

from storage_model.errors import CheckCondition
from storage_model.event_marks import STEP, EventMarks
from storage_model.nexus import ITNexus, shorten_name
from storage_model.pair.states import Refusal
from storage_model.process.log_rate_limit import PRE_LOGIN_LOG_BURSTS, ClientLogRateLimit
from storage_model.protocol.pair_cdb import PairControlOut, PairOption, PairOut
from storage_model.site_names import SiteNames
from target.api.commands.events import make_printable
from target.api.protocol import JsonObject
from target.iscsi.portal import IscsiPortal
from target.scsi.unit.logical_unit import LogicalUnit

log = logging.getLogger("pairvol.management")

_PUBLIC_ARGUMENTS = frozenset(
    """action address addresses at block ceph_conf ceph_user directory endpoints every fence file fingerprint group
    groups hold host id identity keep lun mode nbd near new_name owner physical point quota rate rbd reads site size
    snapshot source store to tuning user volumes wwid""".split()
)
"""The arguments that are logged besides ``name`` and flags. Any other argument may be a secret."""
_ACCOUNTS = frozenset({"chap_account", "mutual_account"})
"""The arguments that are logged without their value."""
_SWITCHES = frozenset({"chap", "mutual", "read_only", "writable"})
"""The flags for which False changes a setting, and is not just the default."""
_REFUSALS = {(refusal.sense_key, refusal.asc_ascq): refusal for refusal in Refusal}
_ARBITRATION_ACTIONS = (PairOut.RESYNC, PairOut.SWAP_RESYNC, PairOut.WITHDRAW)
_REFUSALS_OF_A_LOSER = (Refusal.MIRRORING, Refusal.EPOCH_CHANGED, Refusal.OWNED)
"""The refusals of a claim that mean only that the quorum disk has an owner. Their texts would read as a fault."""
_MAX_VALUE_LENGTH = 223
_MAX_COUNTED_REFUSALS = 256
"""The number of different refusals whose repetitions are counted while the rate limit omits them."""


class CommandLog:
    """The log of commands. Refusals are rate-limited, because any host that can log in can provoke them."""

    def __init__(self, sites: SiteNames) -> None:
        self._sites = sites
        self._refusals = ClientLogRateLimit(*PRE_LOGIN_LOG_BURSTS)
        self._omitted: Counter[tuple[str, str, str]] = Counter()

    def log_refusal(self, command: str, origin: str, reason: object, host: str = "") -> None:
        """Log a refused command. ``host`` replaces ``origin`` in the short view of events."""
        key = command, origin, str(reason)
        suppressed = self._refusals.try_acquire(asyncio.get_running_loop().time(), origin)
        if suppressed is None:
            self._omitted[key] += 1
            if len(self._omitted) > _MAX_COUNTED_REFUSALS:
                del self._omitted[next(iter(self._omitted))]
            return

        if suppressed:
            log.info("log rate limit: %d refused commands were not logged", suppressed, extra=STEP)
        brief = f"{command} by {host}: refused: {reason}" if host else ""
        marks = EventMarks(brief=brief, is_attempt=True, count=1 + self._omitted.pop(key, 0))
        log.info("%s by %s: refused: %s", command, origin, reason, extra=marks)

    def begin_pair_control(
        self, portal: IscsiPortal, nexus: ITNexus, unit: LogicalUnit, command: PairControlOut
    ) -> Callable[[BaseException | str | None], None]:
        """Return a function that logs the end of a PAIR CONTROL OUT, given its error or None.

        The origin is determined now, because the session may end before the command does.
        """
        session = portal.find_session(nexus)
        origin = nexus.initiator_name if session is None else session.origin
        is_arbitration = _is_arbitration(unit, command)
        label = _describe_arbitration(unit, command) if is_arbitration else _describe_pair_control(unit, command)
        level = logging.DEBUG if is_arbitration else logging.INFO
        # A shim logs in with the CHAP account of its host.
        host = shorten_name(session.chap_user) if is_arbitration and session is not None else ""

        def log_outcome(error: BaseException | str | None) -> None:
            if error is None:
                log.log(level, "%s by %s: accepted", label, origin)
            elif isinstance(error, CheckCondition):
                refusal = _REFUSALS.get((error.sense_key, error.asc_ascq))
                reason = str(error) if refusal is None else refusal.describe(self._sites)
                if is_arbitration and (owner := _describe_owner(unit)):
                    reason = owner if refusal in _REFUSALS_OF_A_LOSER else f"{reason}; {owner}"
                self.log_refusal(label, origin, reason, host)
            else:
                self.log_refusal(label, origin, str(error) or "aborted before its outcome was known", host)

        return log_outcome


def get_subject(arguments: JsonObject) -> str:
    """Return the name of the object of a command, or "" if it has none."""
    name = arguments.get("name")
    return name if isinstance(name, str) else ""


def describe_command(name: str, arguments: JsonObject) -> str:
    """Return a command with the arguments that cannot be secret: ``volume add db (size 1G, mode local)``."""
    options = [text for key, value in arguments.items() if (text := _describe_argument(key, value))]
    return _join(name, get_subject(arguments), options)


def _describe_argument(key: str, value: object) -> str:
    """Return an argument for the log, or "" if it was not given or may be a secret."""
    if value is True or (value and key in _ACCOUNTS):
        return key
    if value is False:
        return f"{key} off" if key in _SWITCHES else ""

    if isinstance(value, dict):
        value = [f"{setting}={each}" for setting, each in value.items()]
    items = value if isinstance(value, list) else [value]
    if key not in _PUBLIC_ARGUMENTS or not all(isinstance(item, str | int) for item in items):
        return ""
    text = " ".join(map(str, items))
    return text and (key if "@" in text else f"{key} {text}")  # a URL may contain a password


def _is_arbitration(unit: LogicalUnit, command: PairControlOut) -> bool:
    """Return True for the plain claim or WITHDRAW that a shim sends for each RESERVE of a quorum volume.

    Clusters repeat RESERVE every few seconds. If the owner changes, the pair logs that.
    """
    is_quorum = unit.pair is not None and unit.pair.is_quorum
    has_claim = bool(command.parameter_list_length) and command.service_action in _ARBITRATION_ACTIONS
    return is_quorum and has_claim and not command.options


def _describe_arbitration(unit: LogicalUnit, command: PairControlOut) -> str:
    """Name a shim's command for the command of its host, because a "swap resync" would read as a repair."""
    assert unit.pair is not None
    operation = "RELEASE" if command.service_action is PairOut.WITHDRAW else "RESERVE"
    return _join(f"{operation} of", unit.pair.status().pair_name, [])


def _describe_owner(unit: LogicalUnit) -> str:
    owner = None if unit.pair is None else unit.pair.status().owner
    return "" if owner is None else make_printable(f"{shorten_name(owner.initiator_name)} owns the quorum disk")


def _describe_pair_control(unit: LogicalUnit, command: PairControlOut) -> str:
    subject = f"LUN {unit.lun}"
    if unit.pair is not None:
        group = PairOption.GROUP in command.options and unit.pair.group_name
        subject = group or unit.pair.status().pair_name
    options = [_to_words(option.name or "") for option in command.options]
    if command.fence is not None:
        options.append(f"fence {_to_words(command.fence.name)}")
    return _join(_to_words(command.service_action.name), subject, options)


def _to_words(constant: str) -> str:
    return constant.lower().replace("p_vol", "primary").replace("s_vol", "secondary").replace("_", " ")


def _join(name: str, subject: str, options: list[str]) -> str:
    details = ", ".join(options)[:_MAX_VALUE_LENGTH]
    return make_printable(" ".join(filter(None, (name, subject[:_MAX_VALUE_LENGTH], details and f"({details})"))))
