# Start the services of a newly installed host, with the distribution's default settings and the name $INITIATOR.
. "$PAIRVOL_GUEST/lib.sh"
unset DM_DISABLE_UDEV
modprobe dm-multipath
mkdir -p /m /etc/iscsi /run/lock/iscsi
ip address add "$ADDRESS/24" dev "$PAIRVOL_INTERFACE"
/lib/systemd/systemd-udevd --daemon
echo "InitiatorName=$INITIATOR" >/etc/iscsi/initiatorname.iscsi
iscsid --pid=/run/iscsid.pid
until_true test -s /run/iscsid.pid
multipathd -d -v2 &
is_multipathd_idle() { multipathd show daemon | grep -q idle; }
until_true is_multipathd_idle

# Run the script of `pairvol host add`, with this shell's functions. It is written for sh, which has no pipefail.
run_setup() (
    set +o pipefail
    . /share/setup.sh
)

# Run the command that the harness has written, and report its exit status.
run_command() { bash -euo pipefail /share/command.sh >/share/output 2>&1 && announce done 0 || announce done $?; }
