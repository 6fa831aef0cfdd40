# Check that the guest has booted with the iSCSI initiator modules, and that open-iscsi runs.
. "$PAIRVOL_GUEST/lib.sh"
uname -a
for module in iscsi_tcp sd_mod sg dm_mod; do
    test -d "/sys/module/$module" || fail "module $module is not loaded"
done
start_iscsid
expect '^iscsiadm version' iscsiadm --version
test "$(hostname)" = "$PAIRVOL_NAME"
