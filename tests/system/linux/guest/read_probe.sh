# Attach a pairvol disk and a scsi_debug disk with the same data at $LBA, and run read_probe.py for each message:
#   pairvol|scsi_debug METHOD COUNT TIMEOUT [PARAMETER=VALUE]...
# The parameters of scsi_debug are set for these reads only. The message "end" ends the step.
. "$PAIRVOL_GUEST/lib.sh"
driver=/sys/bus/pseudo/drivers/scsi_debug
program=$PAIRVOL_ROOT/tests/system/linux/read_probe.py
declare -A disks

# While NOP-Outs are enabled and answered, the initiator doubles a command's timeout.
login one node.conn[0].timeo.noop_out_{interval,timeout}=0 node.session.err_timeo.abort_timeout=3
disks[pairvol]=$(disk_of one 0)
modprobe scsi_debug
until_true compgen -G "$driver/adapter0/host*/target*/*/block/sd*"
disks[scsi_debug]=/dev/$(basename $driver/adapter0/host*/target*/*/block/sd*)

seq -s '' 1000 2023 | tr -d '\n' >/tmp/expected # 4096 bytes, none of them zero
for disk in "${disks[@]}"; do
    until_true dd if=/tmp/expected of="$disk" bs=4096 seek=$((LBA / 8)) oflag=direct conv=nocreat
    echo 1 >"/sys/block/${disk#/dev/}/device/queue_depth" # scsi_debug reports TASK SET FULL only with a full queue
done

# A changed parameter can cause a unit attention, and every_nth can leave an error pending for the next option that
# uses it. One read with the option "recovered error" consumes both.
reset_scsi_debug() {
    echo 0 | tee $driver/every_nth >$driver/virtual_gb
    echo 0x8 >$driver/opts
    dd if="${disks[scsi_debug]}" of=/dev/null count=1 iflag=direct status=none
    echo 0 >$driver/opts
}

announce ready
while hear_order && [ "$order" != end ]; do
    read -r name method count timeout parameters <<<"$order"
    say "$order"
    disk=${disks[$name]}
    echo "$timeout" >"/sys/block/${disk#/dev/}/device/timeout"
    for parameter in $parameters; do echo "${parameter#*=}" >"$driver/${parameter%=*}"; done
    results=$(/usr/bin/python3 -IS "$program" "$method" "$disk" "$LBA" "$count" </tmp/expected)
    [ -z "$parameters" ] || reset_scsi_debug
    announce results "$results"
done
modprobe -r scsi_debug
logout one
kernel_log
