# dm-multipath without a cluster manager: each host writes to ext4 on its own half of the disk.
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
serve
