# shellcheck shell=bash
# Runs in a Linux host. Logs in to each logical unit, and prints the disk, or the multipath map if there are several.
# Standard input has six lines for each: address, port, target name, LUN, CHAP user and CHAP secret.
set -eu
shopt -s nullglob

fail() {
    echo "$1" >&2
    exit 1
}

# Sets $session to the directory in sysfs of the session with $target at $address and $port.
find_session() {
    local connection found_address found_port found_target
    for session in /sys/class/iscsi_session/session*; do
        connection=/sys/class/iscsi_connection/connection${session##*session}:0
        read -r found_address <"$connection/persistent_address" || continue
        read -r found_port <"$connection/persistent_port" || continue
        read -r found_target <"$session/targetname" || continue
        [[ "$found_address $found_port $found_target" != "$address $port $target" ]] || return 0
    done
    return 1
}

log_in() {
    local node=(iscsiadm --mode node --targetname "$target" --portal "$address:$port")
    "${node[@]}" &>/dev/null || "${node[@]}" --op new # which would reset an existing record
    if [[ $user ]]; then
        "${node[@]}" --op update --name node.session.auth.authmethod --value CHAP \
            --name node.session.auth.username --value "$user" --name node.session.auth.password --value "$secret"
    fi
    "${node[@]}" --login
    find_session
}

# Sets $disk to the name of the block device of $lun in $session.
find_disk() {
    local devices=("$session"/device/target*/*:"$lun") blocks
    if ((${#devices[@]} == 0)); then
        iscsiadm --mode session --sid "${session##*session}" --rescan
        devices=("$session"/device/target*/*:"$lun")
    fi
    ((${#devices[@]})) || fail "$address:$port has no LUN $lun for this host"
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

disks=()
while read -r address && read -r port && read -r target && read -r lun && IFS= read -r user && IFS= read -r secret; do
    {
        find_session || log_in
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

if find_map; then
    udevadm wait "/dev/mapper/$map"
    echo "/dev/mapper/$map"
else
    echo "/dev/${disks[0]}"
fi
