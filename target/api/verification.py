"""The result of the last verify of a pair, and the rule for when the next one is due. Times are in Unix seconds."""

from collections.abc import Collection
from enum import StrEnum

from storage_model.formats import Stored, Unsigned

DEFAULT_INTERVAL_SECONDS = 30 * 86400
MAX_RETRY_SECONDS = 86400
"""The longest time after which a failed verify, or the cancelled one of a doubted replica, is repeated."""


class Outcome(StrEnum):
    COPIED = "copied"
    """No verify has run since the last full copy."""
    EQUAL = "equal"
    DIFFERENT = "different"
    CANCELLED = "cancelled"
    FAILED = "failed"


class VerifyResult(Stored, frozen=True):
    """The end of a verify or of a full copy. Both sites keep the result with the highest ``number``."""

    number: Unsigned
    ended_at: float
    outcome: Outcome
    problem: str = ""
    """The reason why the verify has failed."""
    doubts: tuple[float, ...] = ()
    """The values of ``Verification.doubted_at``, at either site, for which a verify has run."""

    @property
    def ended_doubts(self) -> tuple[float, ...]:
        """The ``doubts`` for which the replicas were compared in full."""
        return () if self.outcome in (Outcome.CANCELLED, Outcome.FAILED) else self.doubts


class Verification(Stored, frozen=True):
    """The state of the verification of one pair at one site."""

    last: VerifyResult | None = None
    doubted_at: float | None = None
    """The time at which the local store was found unproven or was accepted unseen, until it is compared in full."""
    is_precaution: bool = False
    """True if nothing suggests that the peer has better data."""


def is_verify_due(last: VerifyResult, doubts: Collection[float], every_seconds: int, now: float) -> bool:
    """Return True if a verify should start. ``every_seconds`` is 0 if only ``doubts`` start one.

    A new doubt starts one at once. After a failure, or while a doubt remains, the pause is at most
    ``MAX_RETRY_SECONDS``.
    """
    if any(doubt not in last.doubts for doubt in doubts):
        return True

    if any(doubt not in last.ended_doubts for doubt in doubts):
        pause_seconds = min(every_seconds or MAX_RETRY_SECONDS, MAX_RETRY_SECONDS)
    elif last.outcome is Outcome.FAILED:
        pause_seconds = min(every_seconds, MAX_RETRY_SECONDS)
    else:
        pause_seconds = every_seconds
    return bool(pause_seconds) and abs(now - last.ended_at) >= pause_seconds  # the clock may have gone back
