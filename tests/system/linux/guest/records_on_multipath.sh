# A cluster node that logs in with the script of `pairvol host add`, registers on both paths, and appends
# numbered records to ext4 on its own half of the disk. It then runs /share/command.sh whenever the harness asks for it.
. "$PAIRVOL_GUEST/default_host.sh"
run_setup

paths() { multipathd show paths format '%d %w %t %T' | awk -v wwid="$WWID" '$2 == wwid && $3 $4 == "activeready" { print "/dev/" $1 }'; }
all_paths() { multipathd show paths format '%d %w' | awk -v wwid="$WWID" '$2 == wwid { print "/dev/" $1 }'; }
has_both_paths() { [ "$(paths | wc -l)" = 2 ]; }
disk=/dev/mapper/$WWID
until_true has_both_paths
until_true test -e "$disk"
for path in $(paths); do
    until_true sg_turs "$path"
    sg_persist -n --out --register --param-sark="$NUMBER" --param-aptpl "$path"
done
# Write Exclusive, Registrants Only, as fence_scsi uses it.
[ "$NUMBER" != 1 ] || sg_persist -n --out --reserve --param-rk=1 --prout-type=5 "$(paths | head -1)"

dmsetup create own --table "0 262144 linear $disk $(((NUMBER - 1) * 262144))"
mkfs.ext4 -q -E nodiscard /dev/mapper/own
mount /dev/mapper/own /m
PAUSE_SECONDS=0.02 /usr/bin/python3 "$PAIRVOL_GUEST/../../clusters/guest/records.py" /m/records /share/acknowledged &
announce ready

while hear_order; do
    case $order in
        command) run_command ;;
        paths) until_true has_both_paths && announce paths ;;
        size) announce size "$(blockdev --getsize64 "$disk")" ;;
        reservations) # as each array reports them; multipathd may fail a path just when its array returns
            for path in $(all_paths); do
                until_true sg_turs "$path"
                sg_persist -n -s "$path" | xargs
            done | sort >/share/output
            announce reservations
            ;;
        records)
            dd if=/m/records of=/share/output bs=64k iflag=direct status=none
            ! kernel_log | grep -E 'I/O error, dev dm-|EXT4-fs (error|warning)' || fail "the kernel logged errors"
            announce records
            ;;
    esac
done
