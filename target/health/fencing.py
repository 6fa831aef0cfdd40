"""The search for a volume that a cluster has left out when it fenced a host with persistent reservations."""

from collections.abc import Mapping

from storage_model.reservations.persistent import PersistentReservation


def list_unfenced_luns(host: str, reservations: Mapping[int, PersistentReservation]) -> list[int]:
    """Return the LUNs whose reservations admit the writes of ``host``, if another of them rejects its writes.

    ``reservations`` has the data volumes of one group, by LUN. If none of them rejects the host, the cluster either
    shares its volumes or fences by other means.
    """
    writable = [lun for lun, reservation in reservations.items() if _admits_writes(reservation, host)]
    is_fenced = len(writable) < len(reservations)
    return writable if is_fenced else []


def _admits_writes(reservation: PersistentReservation, host: str) -> bool:
    if reservation.reservation_type is None:
        return True
    return any(reservation.grants_access(nexus) for nexus in reservation.registrations if nexus.initiator_name == host)
