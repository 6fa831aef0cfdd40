"""The effects of a command, which it computes before it changes anything."""

from collections.abc import Collection
from dataclasses import dataclass, replace
from enum import Enum

from storage_model.errors import ErrorCode, NotConfirmed, UserError
from storage_model.formats import Message, Unsigned, required
from storage_model.options.sizes import format_bytes
from storage_model.shell import format_command, join_lines


class LossKind(Enum):
    """The things that a command gives up only with a confirmation."""

    DATA = "data"
    SNAPSHOTS = "snapshots"
    REDUNDANCY = "redundancy"
    HOST_DISK = "host_disk"
    SECURITY = "security"


class Loss(Message, frozen=True):
    """One loss, which ``KIND:OBJECT`` confirms. ``text`` is a clause: ``host web1 loses volume db``.

    ``object`` names the volume, group, host, site or store that has the loss. A loss that would surprise an operator
    who expects another of the same kind needs an object of its own.
    """

    kind: LossKind
    object: str = "unnamed"  # version 1 of the API has this default
    text: str = required("")

    @property
    def confirmation(self) -> str:
        return f"{self.kind.value}:{self.object}"


def format_accept(kind: LossKind, name: str) -> str:
    """Return the option that confirms a loss of the object ``name``: ``--accept redundancy:db``."""
    return format_command("--accept {}", f"{kind.value}:{name}")


def name_omitted_member(group: str, volume: str) -> str:
    """Return the object of the loss from a restore in ``group`` that leaves ``volume`` as it is.

    Every restore of the group confirms the group alone, and ``GROUP/NAME`` is a snapshot or a recovery point.
    """
    return f"{group}+{volume}"


@dataclass(frozen=True, slots=True)
class Consent:
    """The losses that the operator accepts: those that ``confirmations`` name or, if ``is_forced``, all."""

    confirmations: frozenset[str] = frozenset()
    is_forced: bool = False

    @classmethod
    def parse(cls, values: Collection[str], *, is_forced: bool = False) -> Consent:
        """Return the consent of the ``values`` of ``--accept``. Raises UserError."""
        kinds = [kind.value for kind in LossKind]
        for value in values:
            kind, _, name = value.partition(":")
            if kind not in kinds or not name:
                raise UserError(
                    f"--accept {value}: expected KIND:OBJECT, where KIND is one of {', '.join(kinds)}",
                    fix="omit the option to see the confirmations that the command needs",
                    code=ErrorCode.INVALID_REQUEST,
                )
        return cls(frozenset(values), is_forced)

    def covers(self, loss: Loss) -> bool:
        return self.is_forced or loss.confirmation in self.confirmations


class SpaceNeed(Message, frozen=True):
    """The bytes that a command allocates at ``site``, in the file system of ``path``, which need not exist yet."""

    site: str
    path: str
    size_bytes: Unsigned
    reserve_bytes: Unsigned = 0
    """The part of ``size_bytes`` that must stay free, so that snapshots stay valid."""

    def format_size(self) -> str:
        reserve = f" plus a reserve of {format_bytes(self.reserve_bytes)}" if self.reserve_bytes else ""
        return format_bytes(max(0, self.size_bytes - self.reserve_bytes)) + reserve


class Plan(Message, frozen=True):
    """The effects of a command. Each action is an imperative clause: ``create /srv/db.img at paris``.

    The empty plan means that there is nothing to do. ``+`` joins plans, such as those of two sites.
    """

    actions: tuple[str, ...] = ()
    losses: tuple[Loss, ...] = ()
    space: tuple[SpaceNeed, ...] = ()
    host_steps: tuple[str, ...] = ()
    """The shell commands and comments with which the operator prepares the hosts, and returns them to service."""

    @property
    def is_empty(self) -> bool:
        return not (self.actions or self.losses)

    def __add__(self, other: Plan) -> Plan:
        actions = dict.fromkeys(self.actions + other.actions)
        losses = dict.fromkeys(self.losses + other.losses)
        return Plan(tuple(actions), tuple(losses), self.space + other.space, self.host_steps + other.host_steps)

    def for_group(self, group: str, members: Collection[str]) -> Plan:
        """Return this plan with ``group`` as the object of its members' losses, so that one confirmation covers all."""
        losses = (replace(loss, object=group) if loss.object in members else loss for loss in self.losses)
        return replace(self, losses=tuple(losses))

    def list_unaccepted(self, consent: Consent) -> list[Loss]:
        return [loss for loss in self.losses if not consent.covers(loss)]

    def format_missing(self, consent: Consent) -> str:
        """Return the options that confirm the losses which ``consent`` does not cover."""
        return " ".join(dict.fromkeys(format_accept(loss.kind, loss.object) for loss in self.list_unaccepted(consent)))

    def require_confirmation(self, consent: Consent) -> None:
        """Raise NotConfirmed if there are losses that ``consent`` does not cover. It lists them, with their options."""
        if losses := self.list_unaccepted(consent):
            verb = "add" if consent.confirmations else "repeat it with"
            raise NotConfirmed(
                f"nothing was changed. If you confirm this command, {'; '.join(loss.text for loss in losses)}",
                fix=f"to accept that, {verb} {self.format_missing(consent)}",
            )

    def describe(self) -> str:
        """Return the effects, one per line."""
        lines = [f"would {action}" for action in self.actions]
        lines += [f"needs {need.format_size()} for {need.path} at {need.site}" for need in self.space]
        lines += [f"LOSS: {loss.text}" for loss in self.losses]
        lines += self.host_steps
        return join_lines(lines) or "nothing to do"

    def format(self, options: str = "") -> str:
        """Return the output of ``--dry-run``. ``options`` are the confirmations that the command line lacks."""
        return f"{self.describe()}\ndry run: nothing was changed" + (options and f"; the command needs {options}")


class DryRunEnded(BaseException):
    """The end of a dry run. Like a cancellation, it passes the ``except`` clauses of a handler."""

    def __init__(self, plan: Plan) -> None:
        self.plan = plan
