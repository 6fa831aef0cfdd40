# dm-multipath without a cluster manager: each host writes to ext4 on its own half of the disk.
# With OTHER_PRIORITY, the kernel's ALUA handler must be in use, and the path that is not optimized has this priority.
. "$(dirname "$0")/host.sh"
half=$(($(blockdev --getsz "$disk") / 2))
[ "$(hostname)" = guest1 ] && start=0 || start=$half
dmsetup create own --table "0 $half linear $disk $start"
[ "$FORMAT" = yes ] && mkfs.ext4 -q -E nodiscard /dev/mapper/own
formatted
mount /dev/mapper/own /m
write_records /m/records &
writer=$!
whole() { paths 2 && kill -0 $writer; }
if [ -n "${OTHER_PRIORITY:-}" ]; then
    expect "hwhandler='1 alua'" multipath -ll
    # No reload here: the kernel and multipathd must follow the arrays by themselves.
    take_best_path() {
        local map
        map=$(multipathd show topology)
        echo "$map"
        grep -q 'prio=50 status=active' <<<"$map" && grep -q "prio=$OTHER_PRIORITY status=enabled" <<<"$map"
    }
    whole() { paths 2 && kill -0 $writer && take_best_path; }
fi
serve
