"""The effects of a command, which it computes before it changes anything."""

from enum import Enum

from storage_model.errors import NotConfirmed
from storage_model.formats import Message, Unsigned
from storage_model.options.sizes import format_bytes


class LossKind(Enum):
    """The things that a command gives up only with ``--force``."""

    DATA = "data"
    SNAPSHOTS = "snapshots"
    REDUNDANCY = "redundancy"
    HOST_DISK = "host_disk"


class Loss(Message, frozen=True):
    """One loss. ``text`` is a clause that names the objects: ``host web1 loses volume db``."""

    kind: LossKind
    text: str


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

    def __add__(self, other: "Plan") -> "Plan":
        actions = dict.fromkeys(self.actions + other.actions)
        losses = dict.fromkeys(self.losses + other.losses)
        return Plan(tuple(actions), tuple(losses), self.space + other.space, self.host_steps + other.host_steps)

    def require_confirmation(self, *, is_forced: bool) -> None:
        """Raise NotConfirmed, which lists the losses, if there are any and the command lacks ``--force``."""
        if self.losses and not is_forced:
            losses = "; ".join(loss.text for loss in self.losses)
            raise NotConfirmed(
                f"nothing was changed. If you confirm this command, {losses}",
                fix="to accept that, repeat it with --force",
            )

    def format(self, *, is_confirmed: bool) -> str:
        """Return the output of ``--dry-run``. ``is_confirmed`` is whether the command line accepts the losses."""
        lines = [f"would {action}" for action in self.actions]
        lines += [f"needs {need.format_size()} for {need.path} at {need.site}" for need in self.space]
        lines += [f"LOSS: {loss.text}" for loss in self.losses]
        lines += self.host_steps
        outcome = "dry run: nothing was changed" + (
            "; the command needs --force" if self.losses and not is_confirmed else ""
        )
        return "\n".join((*(lines or ["nothing to do"]), outcome))
