"""Mutants for the drills: one deliberate bug in each guarantee of the recovery, and a drill that catches it."""

from tests.matrix.mutants import Mutant

MUTANTS = [
    Mutant(
        "store-is-trusted-for-its-name",
        "target/array/store_identity.py",
        "if comparison.differing:",
        "if False:",
        "disk-is-wiped/one-site/file/at-once",
    ),
    Mutant(
        "restored-data-is-the-same-disk",
        "target/scsi/unit/attachments.py",
        "return attachment is not None and bool(attachment.find_other(_get_wwid(unit)))",
        "return False",
        "host-overwrites/one-site/file/overlooks",
    ),
    Mutant(
        "takeover-admits-unseen-hosts",
        "target/replication/replica/replica.py",
        "if self._may_miss_hosts(before.committed, wwid):",
        "if False:",
        "site-lost-with-unseen-host/active-passive/file/overlooks",
    ),
    Mutant(
        "restarted-primary-serves-at-once",
        "storage_model/pair/restart.py",
        "if is_p_vol and is_replaceable and",
        "if False and",
        "site-lost-and-back/active-passive/file/at-once/killed/link-down",
    ),
    Mutant(
        "primary-is-the-source-after-its-power-cut",
        "storage_model/pair/restart.py",
        "Restart.LOST_POWER if is_lost else",
        "Restart.LOST_POWER if False else",
        "array-restarts/active-passive/file/at-once/power-cut/link-up",
    ),
    Mutant(
        "rolled-back-witness-elects-again",
        "target/replication/witness/registers.py",
        "if not claims or generation.text is None:",
        "if True:",
        "witness-rolled-back/active-active/file/at-once",
    ),
    Mutant(
        "rolled-back-machine-continues-the-line",
        "target/model/backup/lineage.py",
        "return mark.line == point.provenance.line and mark.number >= point.provenance.number",
        "return True",
        "machine-rolled-back/one-site/file/late/stopped/link-up",
    ),
    Mutant(
        "young-points-expire",
        "target/management/setup/options.py",
        'DEFAULT_RETENTION = "12,all:1d,',
        'DEFAULT_RETENTION = "',
        "host-overwrites/one-site/file/late",
    ),
    Mutant(
        "vault-trusts-modification-times",
        "target/backup/directory.py",
        "if not stat.S_ISREG(os.fstat(descriptor).st_mode):",
        "if os.fstat(descriptor).st_mtime > os.fstat(descriptor).st_ctime:",
        "vault-moved/active-active/file/at-once",
    ),
    Mutant(
        "damage-is-not-repaired",
        "target/backup/stored_volume.py",
        "if matching and await self._try(",
        "if False and await self._try(",
        "vault-bad-block/one-site/file/at-once",
    ),
    Mutant(
        "promotion-forgets-the-group",
        "target/management/commands/restored_volumes.py",
        "is_quorum=shape.is_quorum, group=group",
        'is_quorum=shape.is_quorum, group=""',
        "all-sites-lost/one-site/file/at-once",
    ),
]
