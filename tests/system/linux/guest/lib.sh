# The start of every step: the functions of ../steps/lib.sh, and the messages to and from the harness.
. "$PAIRVOL_GUEST/../steps/lib.sh"
trap 'leave_nothing $?' EXIT
echo $$ >"/run/step-$STEP.pid"
[ "$PAIRVOL_MACHINE" != qemu ] || PATIENCE=180

# Send a message to the harness.
announce() { echo "announce $STEP $*" >/dev/ttyS0; }
# Messages from the harness, forwarded by the agent. Opened read-write, so that opening never blocks at either end.
_orders=/run/step-$STEP.orders
mkfifo "$_orders"
exec 4<>"$_orders"
# hear_order: wait for a message from the harness, and store it in $order.
hear_order() { read -r -t 600 -u 4 order || fail "no order from the harness"; }

start_iscsid() {
    mkdir -p /etc/iscsi /run/lock/iscsi
    [ -e /run/iscsid.pid ] && kill -0 "$(cat /run/iscsid.pid)" 2>/dev/null && return
    echo "InitiatorName=$NAME_PREFIX:$(hostname)" >/etc/iscsi/initiatorname.iscsi
    iscsid --pid=/run/iscsid.pid
    until_true test -s /run/iscsid.pid
}

# kernel_log: print the kernel messages since the step began.
echo "step $STEP begins" >/dev/kmsg
kernel_log() { dmesg | sed "1,/step $STEP begins/d"; }

# Clean up file systems and sessions at the end of every step.
leave_nothing() {
    local status=$1
    trap - ERR EXIT
    set +e
    rm -f "$_orders"
    [ "$status" = 0 ] || { say "status $status; the kernel's last words:" && kernel_log | tail -n 25; }
    jobs -p | xargs -r kill 2>/dev/null
    mountpoint -q /m && umount /m
    compgen -G '/sys/class/iscsi_session/session*' >/dev/null && iscsiadm -m node --logoutall=all >/dev/null 2>&1
    iscsiadm -m node --op delete >/dev/null 2>&1
    exit "$status"
}
