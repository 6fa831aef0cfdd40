# Run file system and fio load over a path to each array while the P-VOL moves. Announces each pass. Any error fails the
# step.
. "$PAIRVOL_GUEST/lib.sh"
modprobe dm-multipath
modprobe dm-round-robin
numbers=()
for site in 0 1; do
    TARGET=TARGET_$site PORTAL=PORTAL_$site
    TARGET=${!TARGET} PORTAL=${!PORTAL} login "path-$site" node.session.timeo.replacement_timeout=5
    disk=$(disk_of "path-$site" 1)
    numbers+=("$(cat "/sys/block/${disk#/dev/}/dev")")
done
# Use one path group per path, as multipath-tools would. The kernel switches groups when a path fails.
dmsetup create both --table "0 $(blockdev --getsz "$disk") multipath 1 queue_if_no_path 0 2 1 \
    round-robin 0 1 1 ${numbers[0]} 1 round-robin 0 1 1 ${numbers[1]} 1"
dmsetup mknodes
# Reinstate responsive paths, as multipathd would. Both paths respond here.
while sleep 0.5; do
    for number in "${numbers[@]}"; do dmsetup message both 0 "reinstate_path $number"; done
done &
work_on /dev/mapper/both
dmsetup status both
work_is_whole /dev/mapper/both
kill %1
until_true dmsetup remove both
