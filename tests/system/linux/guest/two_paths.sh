# A host with a path to each array of a pair: a file system and fio at work on both, while the P-VOL moves.
# Announces each pass; neither may see an error.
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
# What multipath-tools would make of them: a group for each path. The kernel leaves a group when its path has failed.
dmsetup create both --table "0 $(blockdev --getsz "$disk") multipath 1 queue_if_no_path 0 2 1 \
    round-robin 0 1 1 ${numbers[0]} 1 round-robin 0 1 1 ${numbers[1]} 1"
dmsetup mknodes
# Its daemon puts a path back that answers again, as both do here.
while sleep 0.5; do
    for number in "${numbers[@]}"; do dmsetup message both 0 "reinstate_path $number"; done
done &
work_on /dev/mapper/both
dmsetup status both
work_is_whole /dev/mapper/both
kill %1
until_true dmsetup remove both
