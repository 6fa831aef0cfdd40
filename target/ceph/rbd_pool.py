"""The creation and removal of RBD images. [IO]"""

import errno
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from storage_model.errors import UserError
from storage_model.shell import format_command
from storage_model.volume import VolumeError
from target.ceph.connection import CephConnection, name_record_object
from target.ceph.rbd_snapshots import NAME_PREFIX
from target.volumes.network.network_volume import ServerLost
from target.volumes.opening.path_errors import CephUnreachable

OSD_TIMEOUT_SECONDS = 20
_TIMEOUTS = dict.fromkeys(("rados_osd_op_timeout", "rados_mon_op_timeout"), str(OSD_TIMEOUT_SECONDS))


class RbdPool(CephConnection):
    """The pool of the image ``name``, which no gateway of this array has open.

    Each method makes its own connection, blocks for a limited time, and raises UserError.
    """

    def check(self) -> None:
        """Raise UserError unless the user may list the images of the pool, and its namespace exists."""
        with self._connected():
            if (namespace := self._pool.nspace) and not self._rbd.RBD().namespace_exists(self._pool, namespace):
                place = self.name.spec.removesuffix("/")
                raise UserError(f"{self.name} does not exist", fix=format_command("run rbd namespace create {}", place))
            self._rbd.RBD().list(self._pool)

    def has_image(self) -> bool:
        with self._connected(), suppress(self._rbd.ImageNotFound):
            self._rbd.Image(self._pool, self.name.image, read_only=True).close()
            return True
        return False

    def find_unsafe_setting(self) -> str:
        """Return the problem with a setting of the image, or "". A gateway may have the image open."""
        with self._connected(), self._rbd.Image(self._pool, self.name.image, read_only=True) as image:
            return self._find_unsafe_setting(image)

    def create_image(self, size_bytes: int) -> str:
        """Create the image unless it exists, and return its volume ID."""
        rbd = self._rbd
        features = rbd.RBD_FEATURE_LAYERING | rbd.RBD_FEATURE_EXCLUSIVE_LOCK | rbd.RBD_FEATURE_DEEP_FLATTEN
        features |= rbd.RBD_FEATURE_OBJECT_MAP | rbd.RBD_FEATURE_FAST_DIFF
        with self._connected():
            with suppress(rbd.ImageExists):
                rbd.RBD().create(self._pool, self.name.image, size_bytes, old_format=False, features=features)
            with rbd.Image(self._pool, self.name.image, read_only=True) as image:
                return self._identify(image)

    def release_image(self, volume_id: str | None, *, should_remove: bool) -> None:
        """Delete the image's gateway record, so that any array may serve the image.

        Do nothing if ``volume_id`` is given and the image has a different ID. With ``should_remove``, also delete the
        image, its undo record for atomic writes, and the array's snapshots of it.
        """
        with self._connected(), suppress(self._rbd.ImageNotFound):
            with self._rbd.Image(self._pool, self.name.image) as image:
                if volume_id not in (None, self._identify(image)):
                    return
                objects = [name_record_object(image.id())]
                for snapshot in list(image.list_snaps()) if should_remove else ():
                    if snapshot["name"].startswith(NAME_PREFIX):
                        image.remove_snap(snapshot["name"])

            if should_remove:
                self._rbd.RBD().remove(self._pool, self.name.image)
                objects.append(f"{objects[0]}.undo")

            for object_name in objects:
                with suppress(self._rados.ObjectNotFound):
                    self._pool.remove_object(object_name)

    @contextmanager
    def _connected(self) -> Iterator[None]:
        try:
            with self._exit_stack:
                self._connect(_TIMEOUTS)
                with self._translate_errors(self._denial | {errno.EBUSY: "another client has it open"}):
                    yield
        except ServerLost:
            raise CephUnreachable(f"{self.name}: no response from Ceph", fix="check ceph status") from None
        except VolumeError as error:
            raise UserError(str(error), fix="check --ceph-conf and --ceph-user") from None
