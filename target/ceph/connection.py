"""A connection to one pool of a Ceph cluster, and the translation of the errors of librados and librbd. [IO]"""

import errno
import hashlib
import os
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from typing import Any, NamedTuple

from storage_model.process.locations import is_confined
from storage_model.shell import format_command
from storage_model.volume import MediumFailure, VolumeError
from target.volumes.network.network_volume import ServerLost, error_from_errno
from target.volumes.system_modules import import_system_module

MONITOR_TIMEOUT_SECONDS = 10
REQUIRED_SETTINGS = {
    "rbd_cache": "false",  # with the cache, a write to a full cluster succeeds and is then lost
    "rbd_persistent_cache_mode": "disabled",  # the write log has flushed writes that only this machine can read
    "rbd_blocklist_on_break_lock": "true",  # fences the previous lock holder
    "rbd_blocklist_expire_seconds": "0",  # with any other value, librbd 16 fails to break locks
    "rados_osd_op_timeout": "0",  # a write that has timed out could still be applied later
    "client_mount_timeout": str(MONITOR_TIMEOUT_SECONDS),  # instead of 300 s
}
_PREFERRED_SETTINGS = {
    "err_to_stderr": "false",
    "ms_async_op_threads": "1",  # one interpreter cannot keep more threads busy; they only add wake-ups
}


class ImageName(NamedTuple):
    """An image, ``POOL/IMAGE`` or ``POOL/NAMESPACE/IMAGE``. If ``conf`` or ``user`` is None, Ceph's default applies."""

    spec: str
    conf: str | None = None
    user: str | None = None

    def __str__(self) -> str:
        return f"rbd image {self.spec}" if self.image else f"Ceph pool {self.spec.removesuffix('/')}"

    @property
    def image(self) -> str:
        """The name without the pool and the namespace. It is "" in ``POOL/``, which names only the place."""
        return self.spec.rpartition("/")[2]


class ImageUnusable(MediumFailure):
    """The image is missing or unsuitable, and retrying will not help."""


def name_record_object(image_id: str) -> str:
    """Return the name of the RADOS object with an image's gateway record."""
    return f"pairvol.{image_id}"


class CephConnection:
    """The base of the classes that call Ceph. The constructor raises UserError if the bindings are missing."""

    def __init__(self, name: ImageName) -> None:
        self.name = name
        self._rados = import_system_module("rados", str(name), "ceph")
        self._rbd = import_system_module("rbd", str(name), "ceph")
        self._exit_stack = ExitStack()
        self._user = f"client.{name.user or 'admin'}"
        pool = name.spec.partition("/")[0]
        self._denial = {errno.EPERM: f"{self._user} needs mon 'profile rbd' and osd 'profile rbd pool={pool}'"}

    def _connect(self, overrides: Mapping[str, str] | None = None) -> None:
        """Open the pool until ``_exit_stack`` closes, with further client settings. Blocks; raises VolumeError."""
        pool, *namespace, _ = self.name.spec.split("/")
        conf = self.name.conf or os.environ.get("CEPH_CONF", "/etc/ceph/ceph.conf")
        settings = {**REQUIRED_SETTINGS, **_PREFERRED_SETTINGS, **(overrides or {})}

        is_sandboxed = is_confined()
        grant = "; if it exists, run sudo pairvol path grant --read-only"
        conf_advice = f"{grant} {conf}" if is_sandboxed else ""
        keyring_advice = f"{grant} KEYRING" if is_sandboxed else ""

        # The same errno means something else at each step, so each step has its own table of causes.
        unreadable = f"{conf} cannot be read{conf_advice}"
        with self._translate_errors(dict.fromkeys((errno.ENOENT, errno.EINVAL, errno.EACCES), unreadable)):
            self._cluster = self._rados.Rados(name=self._user, conffile=self.name.conf or "", conf=settings)
        self._exit_stack.callback(self._cluster.shutdown)

        causes = {
            errno.ENOENT: f"{conf} names no monitor, or no keyring for {self._user}{keyring_advice}",
            **dict.fromkeys((errno.EPERM, errno.EACCES), f"Ceph does not accept the key of {self._user}"),
            errno.EIO: f"librados cannot parse the keyring of {self._user}; if the key is of type aes256k"
            " (60 characters), upgrade librados or use a key of type aes (40 characters)",
        }
        with self._translate_errors(causes):
            self._cluster.connect()

        with self._translate_errors({errno.ENOENT: f"there is no pool {pool}"}):
            self._pool = self._exit_stack.enter_context(self._cluster.open_ioctx(pool))
        self._pool.set_namespace("".join(namespace))
        self._pool.set_osdmap_full_try()  # otherwise writes to a full cluster block forever

    def _identify(self, image: Any) -> str:
        """Return the volume ID of an open image. It differs from that of an earlier image with the same name."""
        key = f"{self._cluster.get_fsid()} {self._pool.get_pool_id()} {image.id()}"
        return hashlib.sha256(key.encode()).hexdigest()[:32]

    def _find_unsafe_setting(self, image: Any) -> str:
        """Return the problem and its fix if an open image or its pool overrides a required setting, or else ""."""
        for setting in image.config_list():
            key = setting["name"]
            value = setting["value"]
            if REQUIRED_SETTINGS.get(key, value) != value:
                fix = format_command("rbd config image set {} {} {}", self.name.spec, key, REQUIRED_SETTINGS[key])
                return f"{self.name}: {key} = {value} is unsafe; run {fix}"
        return ""

    @contextmanager
    def _translate_errors(self, causes: Mapping[int, str]) -> Iterator[None]:
        """Convert librados and librbd errors to VolumeError. ``causes`` maps errnos to ImageUnusable messages."""
        try:
            yield
        except (self._rados.Error, self._rbd.Error) as error:
            number = abs(getattr(error, "errno", None) or errno.EIO)
            if number in causes:
                raise ImageUnusable(f"{self.name}: {causes[number]}") from None
            if number == errno.ETIMEDOUT:
                raise ServerLost(
                    f"{self.name}: no response from any Ceph monitor within {MONITOR_TIMEOUT_SECONDS} s"
                ) from None
            raise self._to_volume_error(number) from None

    def _to_volume_error(self, number: int) -> VolumeError:
        if number in (errno.ESHUTDOWN, errno.EROFS):
            return ServerLost(f"{self.name}: Ceph has fenced (blocklisted) this gateway")
        return error_from_errno(str(self.name), number)
