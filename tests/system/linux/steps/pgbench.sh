# pgbench.sh DISK CLIENTS: start pgbench on a new ext4 file system, with default settings. When the database is in its
# steady state, print the versions of the software and the transaction rate, and leave the load running.
set -eu
disk=$1 clients=$2
cd /
programs=(/usr/lib/postgresql/*/bin)
export PATH=${programs[-1]}:$PATH PGHOST=/tmp PGUSER=nobody PGDATABASE=postgres
as_owner() { setpriv --reuid nobody --regid nogroup --clear-groups "$@"; }

mkfs.ext4 -q -E lazy_itable_init=0 "$disk" # otherwise the kernel zeroes the inode tables during the recording
mount --mkdir "$disk" /m
chown nobody /m

as_owner initdb --no-sync -D /m/pg
as_owner pg_ctl -D /m/pg -o '-k /tmp' start

# A long-running database overwrites recycled WAL segments. Generating the data twice leaves enough of them.
pgbench --initialize --quiet --scale 10 --init-steps dtggvp
psql -c CHECKPOINT
sync

# A busy database is in a spread checkpoint for 90 % of the time. pg_backup_start begins one, five minutes early.
# Full-page writes become rarer as it proceeds, so the recording starts near its middle.
pgbench --no-vacuum --client "$clients" --time 60
psql -c "SELECT pg_backup_start('checkpoint', fast => false)" &
pgbench --no-vacuum --client "$clients" --time 600 --progress 10 &>/run/progress &
tps=$(grep -m1 '^progress: 12[0-9]' <(tail -F /run/progress) | cut -d' ' -f4)

postgresql=$(postgres --version | cut -d' ' -f3)
open_iscsi=$(iscsid --version | cut -d' ' -f3)
echo "PostgreSQL $postgresql, ext4, User-Mode Linux $(uname -r), open-iscsi $open_iscsi; $tps transactions/s"
