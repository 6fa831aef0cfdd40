# A multipath host loses its path to the P-VOL. The S-VOL reports NOT READY, so I/O must fail in bounded time. The
# script emulates multipathd with no_path_retry 3.
log_in_to_both_sites
write() { timeout "$1" dd if=/dev/zero of=/dev/mapper/both bs=4k count=1 oflag=direct conv=notrunc status=none; }
write $PATIENCE
touch /run/written
until_true rm /run/site-lost
retries=3
while [ $retries -gt 0 ]; do
    sleep 1
    left=0
    for site in 0 1; do
        # A unit attention reports a past event, so retry.
        if test_unit_ready "${disks[$site]}" || test_unit_ready "${disks[$site]}"; then
            dmsetup message both 0 "reinstate_path ${numbers[$site]}"
            left=1
        else
            dmsetup message both 0 "fail_path ${numbers[$site]}"
        fi
    done
    retries=$((left ? 3 : retries - 1))
    [ $SECONDS -lt $((2 * PATIENCE)) ] || fail "a path that takes no I/O says that it is ready"
done
dmsetup message both 0 fail_if_no_path
write $PATIENCE && fail "written without a path" || expect_equal 1 $? "the status of dd, of which 124 is a time-out"
