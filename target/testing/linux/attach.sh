# shellcheck shell=bash
# Runs in a Linux host. Logs in to each logical unit, and prints the disk, or the multipath map if there are several.
# Standard input has six lines for each: the portal in the storage network, its usual address, the target name, the LUN,
# the CHAP user and the CHAP secret.
set -eu
shopt -s nullglob

fail() {
    echo "$1" >&2
    exit 1
}

# Sets $session to the directory in sysfs of the session with $target at $portal or $usual.
find_session() {
    local connection found_address found_port found_target
    for session in /sys/class/iscsi_session/session*; do
        connection=/sys/class/iscsi_connection/connection${session##*session}:0
        read -r found_address <"$connection/persistent_address" || continue
        read -r found_port <"$connection/persistent_port" || continue
        read -r found_target <"$session/targetname" || continue
        case "$found_address:$found_port $found_target" in "$portal $target" | "$usual $target") return 0 ;; esac
    done
    return 1
}

log_in() {
    # The test may have prepared a record, which "--op new" would reset.
    local node=(iscsiadm --mode node --targetname "$target" --portal "$portal")
    if ! "${node[@]}" &>/dev/null; then
        if "${node[@]::6}" "$usual" &>/dev/null; then node[6]=$usual; else "${node[@]}" --op new; fi
    fi
    if [[ $user ]]; then
        "${node[@]}" --op update --name node.session.auth.authmethod --value CHAP \
            --name node.session.auth.username --value "$user" --name node.session.auth.password --value "$secret"
    fi
    "${node[@]}" --login
    find_session
}

# Succeeds if the LUN of the SCSI device $1 now has another volume, or none. A failed command proves neither.
is_replaced() {
    local name now known
    [[ $(<"$session/state") == LOGGED_IN ]] || return 1
    for name in "$1"/block/*; do
        name=/dev/${name##*/}
        now=$(sg_inq --only "$name" 2>/dev/null) || return 1
        [[ $now == *PQual=0* ]] || return 0
        now=$(sg_inq --export --page=0x83 "$name" 2>/dev/null | grep _LUN_) || return 1
        known=$(sg_inq --export --raw --inhex="$1/vpd_pg83" | grep _LUN_) || return 1
        [[ $now == "$known" ]] || return 0
    done
    return 1
}

# Removes the SCSI device $1, and a multipath map that has no other path.
remove_device() {
    local block holder
    for block in "$1"/block/*; do
        for holder in "$block"/holders/dm-*; do
            [[ $(<"$holder/dm/uuid") != mpath-* ]] || dmsetup message "$(<"$holder/dm/name")" 0 fail_if_no_path
            multipathd del path "${block##*/}" || true
        done
    done
    echo 1 >"$1/delete"
    udevadm settle
}

# Sets $disk to the name of the block device of $lun in $session.
find_disk() {
    local devices=("$session"/device/target*/*:"$lun") blocks
    if ((${#devices[@]})) && [[ -z $is_new_session ]]; then
        if is_replaced "${devices[0]}"; then
            remove_device "${devices[0]}"
            devices=()
        elif [[ $(<"$session/state") == LOGGED_IN ]]; then
            echo 1 >"${devices[0]}/rescan" # the volume may have grown
            was_known=yes
        fi
    fi
    if ((${#devices[@]} == 0)); then
        iscsiadm --mode session --sid "${session##*session}" --rescan
        devices=("$session"/device/target*/*:"$lun")
    fi
    ((${#devices[@]})) || fail "$usual has no LUN $lun for this host"
    until blocks=("${devices[0]}"/block/*) && ((${#blocks[@]})); do sleep 0.05; done
    disk=${blocks[0]##*/}
}

# Sets $map to the name of the multipath map that has all $disks.
find_map() {
    local disk holders uuid
    for disk in "${disks[@]}"; do
        holders=(/sys/block/"$disk"/holders/dm-*)
        ((${#holders[@]})) && read -r uuid <"${holders[0]}/dm/uuid" && [[ $uuid == mpath-* ]] || return 1
    done
    read -r map <"${holders[0]}/dm/name"
}

# A test may have changed the settings since multipathd has read them.
if [[ $(find /etc/multipath.conf /etc/multipath/conf.d -cnewer /run/multipathd.pid 2>/dev/null) ]]; then
    touch /run/multipathd.pid
    multipathd reconfigure >/dev/null || true
fi

disks=() was_known=
while read -r portal && read -r usual && read -r target && read -r lun && IFS= read -r user && IFS= read -r secret; do
    {
        is_new_session=
        if ! find_session; then
            log_in
            is_new_session=yes
        fi
        find_disk
    } </dev/null >/dev/null
    disks+=("$disk")
done
udevadm wait "${disks[@]/#//dev/}"

if ((${#disks[@]} > 1)) && ! find_map; then
    for disk in "${disks[@]}"; do
        [[ $(<"/sys/block/$disk/device/wwid") == $(<"/sys/block/${disks[0]}/device/wwid") ]] ||
            fail "the URLs name different volumes; attach each volume with a call of its own"
    done
    multipath -a "/dev/${disks[0]}" >/dev/null
    systemctl start multipathd
    for disk in "${disks[@]}"; do
        find_map || multipathd add path "$disk" >/dev/null || true # which fails while multipathd is starting
    done
    until find_map; do sleep 0.2; done
fi

# multipathd is about to take a disk that is the second path to its volume.
if ! find_map && (($(grep -lxFf "/sys/block/${disks[0]}/device/wwid" /sys/block/sd*/device/wwid | wc -l) > 1)); then
    udevadm settle
    multipathd add path "${disks[0]}" &>/dev/null || true
fi

if find_map; then
    [[ -z $was_known ]] || multipathd resize map "$map" >/dev/null || true
    udevadm wait "/dev/mapper/$map"
    echo "/dev/mapper/$map"
else
    echo "/dev/${disks[0]}"
fi
