"""The exchange of COPY_REPORT, so that both arrays can show the differences between the replicas. [C]

The P-VOL's array reports the progress of its copy about once a second. The S-VOL's array replies with the load of its
hosts, so that the copy can yield to them. Both arrays store the mismatches that a verify has found, because either may
have the P-VOL when an operator repairs them.
"""

from storage_model.pair.extents import Extents, cover_extents
from storage_model.pair.record import PairRecord
from storage_model.pair.states import PairRole, PairState
from storage_model.protocol.copy_frames import CopyReport
from storage_model.protocol.link_frames import Frame, FrameType
from target.replication.data_path.status_report import build_copy_report
from target.replication.replica import divergence, record_changes
from target.replication.replica.replica import Replica


def send_report(replica: Replica) -> None:
    """Send the local copy progress and mismatches to the peer, if it is connected."""
    if replica.is_connected:
        _send(replica, build_copy_report(replica))


def _send_host_load(replica: Replica) -> None:
    """Reply to the report of a copy. The reply has no mismatches, because the copy may have repaired them by then."""
    if replica.is_connected:
        priority = replica.unit.get_tuning().copy_priority
        _send(replica, CopyReport(0, has_busy_hosts=replica.copy.pacer.has_busy_hosts(priority)))


def _send(replica: Replica, report: CopyReport) -> None:
    replica.link.send(replica.make_frame(FrameType.COPY_REPORT, payload=report.encode()))


def share_mismatches(replica: Replica) -> None:
    """Send the stored mismatches, if any, after a handshake or a pair change. The peer may have missed them."""
    if replica.record.mismatches:
        send_report(replica)


async def handle_report(replica: Replica, frame: Frame) -> None:
    """Store the peer's report of its copy progress and mismatches, unless the report is from another epoch.

    Mismatches are the byte ranges in which a verify has found the replicas to differ. Raises RemoteProtocolError.
    """
    report = CopyReport.decode(frame.payload)
    if frame.epoch > replica.record.committed.epoch:
        async with replica.change_lock:  # this array may be saving that epoch
            pass

    replica.peer.note_report(frame.epoch, report)
    if report.mismatches or replica.current.withheld or replica.current.changed_serial:
        replica.update_state()  # hosts must not read the mismatches while they are being saved
    is_copying = replica.state is PairState.COPY and frame.epoch == replica.record.committed.epoch
    if is_copying and replica.role is PairRole.S_VOL:
        _send_host_load(replica)

    def merge(record: PairRecord) -> Extents:
        """Return the mismatches to store: normally those that either array knows of."""
        if record.committed.epoch != frame.epoch or record.state is PairState.SMPL:
            return record.mismatches
        if replica.role is PairRole.S_VOL and divergence.can_verify(replica):
            return report.mismatches  # a verify may have found regions equal again
        return cover_extents([*record.mismatches, *report.mismatches])

    if report.mismatches or replica.record.mismatches:
        changed = report.changed_stores if frame.epoch == replica.record.committed.epoch else ()
        await record_changes.save_mismatches(replica, merge, changed_stores=changed, must_be_durable=False)
