# Run file system and fio load while the harness injects faults. Any error fails the step. Announces each pass, and each
# connection loss that the kernel reports.
. "$PAIRVOL_GUEST/lib.sh"
login plain node.session.timeo.replacement_timeout=120 \
    node.conn[0].timeo.noop_out_interval=2 node.conn[0].timeo.noop_out_timeout=3
disk=$(disk_of plain 0)
dmesg --follow-new | while read -r line; do
    case $line in *'detected conn error'*) announce lost ;; esac
done &
work_on "$disk"
hear_order # the minimum expected number of connection losses
lost=$(kernel_log | grep -c 'detected conn error' || true)
say "$pass passes, connection lost $lost times"
[ "$lost" -ge "$order" ] || fail "it was to be lost $order times"
work_is_whole "$disk"
no_errors_in_kernel_log
logout plain
