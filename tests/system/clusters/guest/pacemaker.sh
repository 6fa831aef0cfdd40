# Pacemaker moves ext4 and a writer between the hosts. FENCING is fence_mpath, fence_scsi or fence_sbd. With fence_sbd,
# sbd uses the first 4 MiB of the disk, and SBD_TIMES holds options for `sbd create`.
[ "$FENCING" != fence_mpath ] || RESERVATION_KEY=0xa${HOSTNAME#guest} # as in fence_mpath.xml
. "$(dirname "$0")/host.sh"
data=$disk
fencing_disk=$disk
if [ "$FENCING" = fence_sbd ]; then
    sectors=$(blockdev --getsz "$disk")
    dmsetup create sbd --table "0 8192 linear $disk 0"
    dmsetup create data --table "0 $((sectors - 8192)) linear $disk 8192"
    fencing_disk=/dev/mapper/sbd
    data=/dev/mapper/data
    udevadm settle
fi
if first_host; then
    mkfs.ext4 -q -E nodiscard "$data"
    if [ "$FENCING" = fence_sbd ]; then
        sbd $SBD_TIMES -d $fencing_disk create
        sbd -d $fencing_disk allocate guest1
        sbd -d $fencing_disk allocate guest2
    fi
fi
formatted

if [ "$FENCING" = fence_sbd ]; then
    modprobe softdog # this watchdog really resets the guest
    udevadm settle
    printf '%s\n' SBD_DEVICE=$fencing_disk SBD_PACEMAKER=yes SBD_WATCHDOG_DEV=/dev/watchdog1 SBD_WATCHDOG_TIMEOUT=5 \
        SBD_STARTMODE=always >/etc/default/sbd
    env $(cat /etc/default/sbd) sbd -d $fencing_disk -w /dev/watchdog1 -p /run/sbd.pid watch
fi

mkdir -p /var/log/cluster /var/log/corosync /var/log/pacemaker /var/lib/pacemaker/{cib,pengine,blackbox,cores} \
    /usr/lib/ocf/resource.d/pairvol /run/resource-agents /run/cluster /var/lib/corosync
chown -R hacluster:haclient /var/lib/pacemaker /var/log/pacemaker
sed "s#@HERE@#$HERE#" "$HERE/records.ocf" >/usr/lib/ocf/resource.d/pairvol/records
chmod +x /usr/lib/ocf/resource.d/pairvol/records
cp "$HERE/corosync.conf" /etc/corosync/
corosync
if [ "$FORMAT" = yes ]; then # on a rejoin, the other node has a newer CIB
    sed -e "/@FENCING@/{r $HERE/$FENCING.xml" -e 'd}' "$HERE/cib.xml" |
        sed "s#@DISK@#$data#; s#@FENCING_DISK@#$fencing_disk#" >/var/lib/pacemaker/cib/cib.xml
    chown hacluster:haclient /var/lib/pacemaker/cib/cib.xml
fi
export PCMK_logfile=/share/pacemaker.log PCMK_syslog=none
pacemakerd &

# A running host that was fenced by reservation looks healthy to Pacemaker, but cannot write until it restarts.
registered() {
    case $FENCING in
        fence_scsi) fence_scsi --action=status --plug="$(hostname)" --devices="$disk" ;;
        fence_mpath) [ "$(mpathpersist --in --read-keys "$disk" | grep -cw "$RESERVATION_KEY")" = 2 ] ;; # one per path
    esac
}
whole() {
    local status
    status=$(timeout 20 crm_mon -1 --inactive)
    echo "$status"
    grep -q 'Online: \[ guest1 guest2 \]' <<<"$status" || return
    ! grep -qE 'Stopped|Starting|FAILED|UNCLEAN|last pending' <<<"$status" && paths 2 && registered
}
serve
