# multipathd must distinguish the disks of two arrays with default names, and all tools must agree on each WWID.
start_udev
wwids=()
for number in 0 1; do
    TARGET=TARGET_$number PORTAL=PORTAL_$number
    TARGET=${!TARGET} PORTAL=${!PORTAL} login "array-$number"
    disk=$(disk_of "array-$number" 0)
    wwid=$(cat "/sys/block/${disk#/dev/}/device/wwid")
    echo "$disk: $wwid"
    [[ $wwid == naa.6* ]] || fail "the kernel takes another designator: $wwid"
    expect_equal "3${wwid#naa.}" "$(/lib/udev/scsi_id --whitelisted --page=0x83 "$disk")" "udev's name of $disk"
    wwids+=("3${wwid#naa.}")
done
[ "${wwids[0]}" != "${wwids[1]}" ] || fail "two disks have one name"

udevadm settle
for wwid in "${wwids[@]}"; do multipath -a "$wwid"; done
systemctl start multipathd
for wwid in "${wwids[@]}"; do
    until_true dmsetup info "$wwid"
    expect "^$wwid .*PAIRVOL,VIRTUAL DISK" multipath -ll "$wwid"
    expect_equal 1 "$(dmsetup table "$wwid" | grep -o ' [0-9]*:[0-9]* ' | wc -l)" "paths of $wwid"
done
