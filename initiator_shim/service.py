"""The process of the shim, the host-side iSCSI proxy that arbitrates RESERVE across sites. [IO]"""

import asyncio
import logging
import secrets
import signal
from collections.abc import AsyncIterator, Collection
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from typing import TYPE_CHECKING

from initiator_shim.arbitration import Decision
from initiator_shim.config import ShimConfig
from initiator_shim.control_session import ControlSession
from initiator_shim.initiator.session_errors import (
    CommandTimeout,
    LoginRefused,
    SessionError,
    SessionLost,
    access_rule_hint,
)
from initiator_shim.initiator.transport import IscsiSession, discover
from initiator_shim.pair_client import PairCommandFailed, report_array, report_pair_status
from initiator_shim.portal import DecisionListener, ShimPortal
from storage_model.errors import UserError
from storage_model.formats import Message
from storage_model.nexus import ITNexus
from storage_model.options.token import ShimToken
from storage_model.process.memory_pressure import lock_loaded_code
from storage_model.process.service import sd_notify
from storage_model.process.standard_streams import print_checked
from storage_model.process.tcp import log_accept_failures
from storage_model.protocol.pair_status import PairStatus, StatusFlag
from storage_model.shell import format_command
from storage_model.standards.iscsi_codes import LoginStatus

if TYPE_CHECKING:
    from initiator_shim.event_bus import ShimEventBus

_STATUS_TIMEOUT_SECONDS = 10.0
_PROBE_TIMEOUT_SECONDS = 2.0
_RETRY_SECONDS = 1.0
_HOST_ADD_ADVICE = "start the shim with the token that pairvol host add prints"

_log = logging.getLogger("pairvol.shim")


@asynccontextmanager
async def serve_shim(
    config: ShimConfig, *, should_wait: bool = False, listen_option: str = "--listen"
) -> AsyncIterator[tuple[str, ...]]:
    """Run the shim for the duration of the block, and yield the URLs of its logical units.

    Raises UserError if the shim cannot start. With ``should_wait``, an array that is down only delays the start.
    ``listen_option`` is the name that an error gives ``config.listen``.
    """

    def new_control(target_name: str) -> ControlSession:
        # With the same ISID, the sessions with two names of one target would reinstate each other for ever.
        isid = b"\x80" + secrets.token_bytes(5)  # RFC 7143 §11.12.5, type 10b: random
        return ControlSession(config.array, target_name, config.initiator_name, isid, config.chap)

    controls: dict[str, ControlSession] = {}
    bus = _create_event_bus(config)
    served_host = "" if config.token is None else config.token.host
    on_decision = _make_decision_publisher(bus)
    portal = ShimPortal(
        config.array,
        config.deadline,
        controls,
        new_control,
        on_decision,
        config.advertise,
        served_host,
        config.trace,
        config.source_address,
        is_quorum_only=config.is_quorum_only,
    )

    async with AsyncExitStack() as cleanup:
        # Cleanup runs in reverse: the portal stops first, because it needs these sessions to withdraw claims.
        cleanup.push_async_callback(_stop_all, controls)

        # Listen first, so that no other user can take the port and pose as the array while that is down.
        address = await portal.listen(config.listen, listen_option)
        cleanup.push_async_callback(portal.stop)
        await _connect(config, portal, should_wait=should_wait)

        if bus is not None:
            cleanup.push_async_callback(_cancel_and_wait, asyncio.create_task(bus.run()))

        units = ((control.target_name, lun) for control in controls.values() for lun in control.luns)
        yield tuple(f"iscsi://{address}/{target_name}/{lun}" for target_name, lun in units)


async def run(config: ShimConfig) -> None:
    """Serve until SIGINT or SIGTERM. Raises UserError if the shim cannot start."""
    log_accept_failures(_log)
    serving = asyncio.create_task(_serve_until_cancelled(config))

    def stop() -> None:
        if not serving.cancelling():  # a second signal must not interrupt the withdrawal of claims
            serving.cancel()
            sd_notify("STOPPING=1")

    for signal_number in (signal.SIGINT, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(signal_number, stop)
    with suppress(asyncio.CancelledError):
        await serving


async def _serve_until_cancelled(config: ShimConfig) -> None:
    async with serve_shim(config, should_wait=True) as urls:
        lock_loaded_code()
        print_checked(*urls, "ready")
        sd_notify("READY=1")
        await asyncio.Future()


async def _connect(config: ShimConfig, portal: ShimPortal, *, should_wait: bool) -> None:
    """Open a control session with each target, and check the volumes. Raises UserError."""
    is_waiting = False
    while True:
        try:
            controls = [await portal.open_control_session(name) for name in await _list_targets(config)]
            if status := await _check_volumes(config, controls):
                portal.trace.site = status.sites.of(status.serial)
            break
        except SessionError as error:
            failure = _explain_failure(config, error)
            if not should_wait or not _is_outage(error):
                raise failure from None

        if not is_waiting:
            is_waiting = True
            _log.warning("waiting for the array: %s", failure)
            sd_notify("READY=1")  # the boot, and the login at the other site, must not wait for this array
        await asyncio.sleep(_RETRY_SECONDS)

    if is_waiting:
        _log.info("array %s: unreachable -> connected", config.array)


def _is_outage(error: SessionError) -> bool:
    """Return True if the array is down or busy, and False if it refuses the shim's settings."""
    if isinstance(error, LoginRefused):
        return error.status >= LoginStatus.TARGET_ERROR
    return isinstance(error, SessionLost | CommandTimeout)


async def _list_targets(config: ShimConfig) -> list[str]:
    """Return the names of the array's targets. Raises SessionError or UserError."""
    if config.token is not None:
        return [config.token.target_name]  # discovery may require another account
    targets = await discover(config.array.host, config.array.port, config.initiator_name, chap=config.chap)
    if not targets:
        hint = access_rule_hint(config.initiator_name)
        raise UserError(f"--array {config.array}: discovery returned no targets: {hint}")
    return [target_name for target_name, _ in targets]


async def _check_volumes(config: ShimConfig, controls: Collection[ControlSession]) -> PairStatus | None:
    """Check that the array grants the shim its volumes, and return the status of a quorum disk. Raises UserError.

    A shim with a token from ``pairvol host add`` must see a quorum disk. A shim without a token needs only some volume;
    if none is a quorum disk, it logs a warning and merely relays. An active/active quorum disk counts although it needs
    no arbitration, because a host still logs in through its shim after a conversion to that mode.
    """
    units = [(control, lun) for control in controls for lun in control.luns]
    for control, lun in units:
        if status := await _read_quorum_status(control, lun):
            if config.token is not None:
                await _check_token(config, config.token, control, lun)
            return status

    if config.token is not None:
        command = format_command("pairvol host add {} --volume NAME", config.token.host)
        raise UserError(
            f"host {config.token.host} has no quorum disk, so it needs no shim",
            fix=f"give it one with {command}, or log in to the array directly",
        )
    if not units:
        raise UserError(
            f"--array {config.array}: the array grants {config.initiator_name} no volume",
            fix=f"add the quorum disk to its access rule, or {_HOST_ADD_ADVICE}",
        )

    _log.warning(
        "array %s: no quorum disk is visible, so no RESERVE is arbitrated; set quorum = true on a paired"
        " volume, and add it to the shim's access rule",
        config.array,
    )
    return None


class _HostAccess(Message, frozen=True):
    """The part of REPORT ARRAY that the shim needs."""

    serial: str
    is_read_only: bool = False


async def _check_token(config: ShimConfig, token: ShimToken, control: ControlSession, lun: int) -> None:
    """Raise UserError if the token's host is read-only, or if ``--array`` leads to the other site."""
    report = await report_array(control, lun, _STATUS_TIMEOUT_SECONDS, _HostAccess)
    if report.is_read_only:
        raise UserError(
            f"host {token.host} is read-only, so it cannot win the quorum disk and needs no shim",
            fix=format_command("run pairvol host set {} --no-read-only, or log in to the array directly", token.host),
        )

    # The sites can share a target name, so the login does not show which one this is.
    if config.array != token.array:
        with suppress(SessionError):  # an unreachable address in the token is the usual reason for --array
            if await _read_serial(config, token, lun) != report.serial:
                raise _explain_other_array(config, token)


async def _read_serial(config: ShimConfig, token: ShimToken, lun: int) -> str:
    """Return the serial number of the array at the token's address. Raises SessionError."""
    session = await IscsiSession.connect(
        *token.array, token.target_name, config.initiator_name, timeout=_PROBE_TIMEOUT_SECONDS, chap=config.chap
    )
    try:
        return (await report_array(session, lun, _PROBE_TIMEOUT_SECONDS, _HostAccess)).serial
    finally:
        await session.logout()


def _explain_other_array(config: ShimConfig, token: ShimToken) -> UserError:
    return UserError(f"--array {config.array}: the token is for another array, at {token.array}", fix="omit --array")


async def _read_quorum_status(control: ControlSession, lun: int) -> PairStatus | None:
    try:
        status = await report_pair_status(control, lun, _STATUS_TIMEOUT_SECONDS)
    except PairCommandFailed:
        return None
    return status if StatusFlag.QUORUM in status.flags else None


def _explain_failure(config: ShimConfig, error: SessionError) -> UserError:
    """Return the error for a session with the array that has failed at startup."""
    token = config.token
    if token is None:
        fix = "check that the array is running, and that --array is its portal"
        if isinstance(error, LoginRefused):
            fix = f"on sites from pairvol init, {_HOST_ADD_ADVICE}"
        return UserError(f"--array {config.array}: {error}", fix=fix)

    is_other_target = isinstance(error, LoginRefused) and error.status == LoginStatus.NOT_FOUND
    if is_other_target and config.array != token.array:
        return _explain_other_array(config, token)

    renewal = format_command("pairvol host add {} at an array prints the current token", token.host)
    if isinstance(error, LoginRefused):
        return UserError(f"the array at {config.array} refused the token: {error.reason}", fix=renewal)
    return UserError(f"the array of this token: {error}", fix=f"check that it is running; {renewal}")


def _create_event_bus(config: ShimConfig) -> ShimEventBus | None:
    if not config.broker:
        return None
    from initiator_shim.event_bus import ShimEventBus  # imported lazily, because aiomqtt is slow to import

    return ShimEventBus(config.broker, config.name)


def _make_decision_publisher(bus: ShimEventBus | None) -> DecisionListener | None:
    if bus is None:
        return None

    def publish(decision: Decision, nexus: ITNexus, lun: int) -> None:
        event: dict[str, object] = {
            "event": "won" if decision.has_won else "refused",
            "lun": lun,
            "nexus": nexus.initiator_port_name,
            "epoch": decision.epoch,
            "reason": decision.reason,
        }
        bus.publish(event, decision.epoch)

    return publish


async def _stop_all(controls: dict[str, ControlSession]) -> None:
    """Stop all control sessions, including those that the portal opened after startup."""
    await asyncio.gather(*(control.stop() for control in controls.values()))


async def _cancel_and_wait(task: asyncio.Task[None]) -> None:
    task.cancel()
    await asyncio.wait([task])
