# Attach a pairvol disk and a scsi_debug disk, write /tmp/expected to both at $LBA, and print their names.

# While NOP-Outs are enabled and answered, the initiator doubles a command's timeout.
login one node.conn[0].timeo.noop_out_{interval,timeout}=0 node.session.err_timeo.abort_timeout=3
pairvol=$(disk_of one 0)
# Since 2.1.10, iscsid rescans the disks after each new session. Those commands would mix with the kernel's recovery.
mount --bind /dev/null "/sys/block/${pairvol#/dev/}/device/rescan"
modprobe scsi_debug
until_true compgen -G "$driver/adapter0/host*/target*/*/block/sd*"

seq -s '' 1000 2023 | tr -d '\n' >/tmp/expected # 4096 bytes, none of them zero
for disk in "$pairvol" "/dev/$(basename $driver/adapter0/host*/target*/*/block/sd*)"; do
    until_true dd if=/tmp/expected of="$disk" bs=4096 seek=$((LBA / 8)) oflag=direct conv=nocreat
    echo 1 >"/sys/block/${disk#/dev/}/device/queue_depth" # scsi_debug reports TASK SET FULL only with a full queue
    echo "$disk"
done
