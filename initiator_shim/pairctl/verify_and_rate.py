"""The operations and result messages of ``pairctl verify`` and ``pairctl rate``. [C]"""

from collections.abc import Callable, Sequence

from initiator_shim.initiator.command_executor import CommandExecutor
from initiator_shim.pair_client import PairRefused, send_pair_control
from initiator_shim.pairctl.display import PairUnit
from initiator_shim.pairctl.exit_codes import EX_INVSTP, EX_VOLCUR, OK, exit_code_text, refusal_exit_code
from initiator_shim.pairctl.hints import refusal_hint
from storage_model.options.sizes import format_bytes
from storage_model.pair.states import PairRole, PairState, Refusal
from storage_model.protocol.pair_cdb import RATE_LENGTH, PairControlOut, PairOut, encode_copy_rate
from storage_model.protocol.pair_status import PairStatus, VerifyState

Reporter = Callable[[str], None]
"""A callback that prints one message for the operator."""


async def start_verify(executor: CommandExecutor, units: Sequence[PairUnit], timeout: float, report: Reporter) -> int:
    """Start a verify of each pair that is not already being verified, and return the exit status.

    In a group, no verify is started unless every such pair is a P-VOL in PAIR.
    """
    units = [unit for unit in units if unit.status.verify is not VerifyState.RUNNING]
    for unit in units if len(units) > 1 else ():
        if unit.status.role is not PairRole.P_VOL or unit.status.state is not PairState.PAIR:
            hint = refusal_hint("verify", Refusal.IS_S_VOL if unit.status.role is PairRole.S_VOL else None, unit.status)
            report(f"verify {unit.status.pair_name}: {EX_INVSTP} {exit_code_text(EX_INVSTP)}: not a P-VOL in PAIR;"
                 f" no verify was started for the group{hint}")  # fmt: skip
            return EX_INVSTP
    return await _send_to_each(executor, units, PairControlOut(PairOut.VERIFY), b"", "verify", timeout, report)


async def set_copy_rate(
    executor: CommandExecutor, units: Sequence[PairUnit], rate: int, timeout: float, report: Reporter
) -> int:
    """Set each pair's copy rate, in bytes per second (0: unlimited), and return the exit status."""
    command = PairControlOut(PairOut.SET_COPY_RATE, parameter_list_length=RATE_LENGTH)
    exit_code = await _send_to_each(executor, units, command, encode_copy_rate(rate), "rate", timeout, report)
    for unit in units if exit_code == OK else ():
        if unit.status.role is PairRole.S_VOL:
            report(f"rate {unit.status.pair_name}: no effect until a swap; set the rate on the P-VOL's array")
    return exit_code


async def _send_to_each(
    executor: CommandExecutor,
    units: Sequence[PairUnit],
    command: PairControlOut,
    parameter_list: bytes,
    verb: str,
    timeout: float,
    report: Reporter,
) -> int:
    for unit in units:
        try:
            await send_pair_control(executor, unit.lun, command, parameter_list, timeout)
        except PairRefused as refused:
            exit_code = refusal_exit_code(refused.refusal)
            hint = refusal_hint(verb, refused.refusal, unit.status)
            report(f"{verb} {unit.status.pair_name}: {exit_code} {exit_code_text(exit_code)}: {refused}{hint}")
            return exit_code
    return OK


def is_verifying(units: Sequence[PairUnit]) -> bool:
    """Return True if any of the pairs is being verified."""
    return any(unit.status.verify is VerifyState.RUNNING for unit in units)


def verify_outcome(status: PairStatus) -> tuple[int, str]:
    """Return the exit status and the summary line of a verify that is no longer running."""
    name, total = status.pair_name, format_bytes(status.size_bytes)
    compared = format_bytes(status.verified_bytes)
    if status.verify is not VerifyState.ENDED:
        return EX_INVSTP, f"{name}: verify aborted after {compared} of {total}: state change, link loss or disk error"
    busy = f", {format_bytes(status.verify_busy_bytes)} skipped (being written)" if status.verify_busy_bytes else ""
    if not status.verify_differing_bytes:
        return OK, f"{name}: {compared} compared, equal{busy}"
    differing = format_bytes(status.verify_differing_bytes)
    return (
        EX_VOLCUR,
        f"{name}: {compared} compared, {differing} in regions that differ{busy};"
        f" to repair, run pairctl split {name}, then pairctl resync --good p {name} (or --good s)",
    )
