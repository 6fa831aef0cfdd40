"""The command ``pairvol serve``. [IO]"""

from target.cli.array import serve
from target.command_framework.array_options import add_array_arguments
from target.command_framework.command import SURPLUS_WORD, LocalCommand
from target.configuration.options import describe_setting, list_volume_settings

VOLUME_SETTING_ADVICE = {
    f"--{name}": f"--volume SIZE,{describe_setting(name, key)}" for name, key in list_volume_settings().items()
} | {"--size": "--volume SIZE"}
"""The replacement for each volume setting that is given as an option, as ``pairvol volume add`` takes it."""
_EPILOG = """\
examples:
  pairvol serve --portal 127.0.0.1:3260 --volume 256MiB
  pairvol serve --volume 64MiB,file=disk.img,block=4096 --volume 1GiB
  pairvol serve --volume 10GiB,file=data.img,full \\
    --volume file=install.iso,write-protected,removable
  pairvol config example site-a >site-a.toml
  pairvol serve --config site-a.toml --state-dir state-a

volume settings for --volume (a [[volumes]] section has equivalent keys):
  SIZE             the capacity, such as 256MiB or 10GiB; must come first
  file=PATH        store the data in this file or block device; SIZE is optional if it exists
  rbd=POOL/IMAGE   serve this Ceph RBD image; omit SIZE. Optional: ceph-conf=FILE and ceph-user=NAME.
                   Arrays with different portal group tags can share an image: one is active, the others standby
  nbd=URI          serve this NBD export (nbd://HOST/NAME or nbd+unix://?socket=PATH); omit SIZE
  memory           keep the data in memory; it is lost at exit. Without file, rbd, nbd or memory, the volume is
                   a file in --state-dir if that is given, and otherwise in memory
  block=512|4096   logical block size in bytes (default: 512)
  physical=SIZE    physical block size reported to hosts for alignment (default: the logical block size)
  thin | full      thin (default): allocate space on write and free it on UNMAP; full: allocate it at creation
  write-protected  serve the volume read-only; several arrays can then share the file
  write-cache=X    off (default): each write is durable when it completes; on: a power loss loses unflushed writes
  removable        allow hosts to eject and load the medium
  encrypted        encrypt the data with a key that SANITIZE can replace; a file's key is stored in PATH.key
  name=NAME        the volume's name (default: volume0, volume1, ...)
  lun=N            the volume's LUN (default: the position of its --volume, from 0)
  vendor=TEXT      the vendor in the INQUIRY data (default: PAIRVOL); likewise product=TEXT and revision=TEXT
  emulate=FILE     behave like the disk in this device profile (see pairvol capture), or like tgt, lio or scsi_debug
  max-transfer=N   report and enforce this size limit for a read or write, such as 64K (default: 32MiB)
  quorum           mark the volume as a cluster's quorum disk

access rule settings for --access (an [[access]] section uses '_' for '-', and the lists addresses, luns and volumes):
  initiator=PATTERN        match this iSCSI name or shell pattern (default: *)
  address=NETWORK          match this source address, such as 192.0.2.0/24 or ::1; repeatable (default: any)
  lun=N                    expose this LUN; repeatable (default: all)
  volume=NAME              expose this volume, instead of lun; repeatable
  read-only                reject writes
  admin                    allow pair control (pairvol cci)
  chap-user=NAME           require CHAP with this user name, and one of the next two settings
  chap-secret-file=FILE    read the CHAP secret from this file, which must be readable only by its owner
  chap-secret-env=NAME     read the CHAP secret from this environment variable
  mutual-user=NAME         authenticate the target with this user name if the initiator requests mutual CHAP
  mutual-secret-file=FILE  read the mutual CHAP secret from this file
  mutual-secret-env=NAME   read the mutual CHAP secret from this environment variable
  --discovery and the [discovery] section accept only the chap- and mutual- settings.

login keys for --login and the [login] section (RFC 7143; discovery uses only ChapChallengeLength and Discovery*):
  HeaderDigest, DataDigest   CRC32C or None; an initiator that does not accept the value cannot log in
  InitialR2T, ImmediateData  Yes or No
  MaxBurstLength, FirstBurstLength, MaxRecvDataSegmentLength (bytes), MaxOutstandingR2T, DefaultTime2Wait (seconds)
  TargetAlias                a name for people, which the target declares at each login
  ChapChallengeLength        the bytes of the target's CHAP challenge, 16 to 1024
  DiscoveryHeaderDigest, DiscoveryDataDigest  like HeaderDigest and DataDigest

output:
  one iscsi:// URL per LUN and portal (without volumes, per portal), the http:// URL of --fault-control
  then the line "ready"

signals:
  SIGINT   stop
  SIGTERM  wait for a resync without which the other site could not take over, request a logout from all initiators,
           then stop. A second signal skips the wait
  SIGHUP   reload --config while serving: add, remove or grow volumes, and update pairs, access rules, portals, the
           link, the witness, secrets, copy rates, ALUA states and redirects. pairvol config reload does the same,
           but waits for the result and prints any error

exit status:
  0  stopped by a signal
  2  invalid arguments or configuration, or a startup failure
"""


COMMANDS = [
    LocalCommand(
        "serve",
        "run an array: serve volumes over iSCSI, and replicate them to the other site",
        serve,
        add_array_arguments,
        epilog=_EPILOG,
        replaced_options={
            **VOLUME_SETTING_ADVICE,
            "--dry-run": "pairvol config check",
            SURPLUS_WORD: "--volume SIZE or --config FILE",
        },
    )
]
