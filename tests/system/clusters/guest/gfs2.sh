# GFS2 with DLM: both hosts mount the file system and append to one file. DLM fences with persistent reservations.
. "$(dirname "$0")/host.sh"
if first_host; then
    mkfs.gfs2 -O -q -K -j 2 -J 32 -p lock_dlm -t pairvol:shared "$disk"
fi
formatted

# By default DLM does not fence for 30 s after a host joins, but this test may inject a fault in that time.
mkdir -p /etc/dlm /var/log/cluster /var/log/dlm_controld /run/cluster
cp "$HERE/corosync.conf" /etc/corosync/
cat >/etc/dlm/dlm.conf <<END
protocol=tcp
post_join_delay=3
device scsi /usr/sbin/fence_scsi devices=$disk
connect scsi node=1 plug=guest1
connect scsi node=2 plug=guest2
unfence scsi
END
modprobe dlm
modprobe gfs2
mountpoint -q /sys/kernel/config || mount -t configfs none /sys/kernel/config
corosync
both_vote() { corosync-quorumtool -s | grep -q 'Total votes: *2'; }
until_true both_vote
dlm_controld
both_lock() { [ "$(dlm_tool status | grep -c '^node .* M ')" = 2 ]; }
until_true both_lock
mount -t gfs2 "$disk" /m
write_records /m/records &
writer=$!
whole() { dlm_tool status; paths 2 && both_lock && kill -0 $writer; }
serve
