# Assertions and iSCSI sessions for the scripts in a guest. A script fails at its first failing command.
set -Eeuo pipefail
trap 'say "FAILED in line $LINENO: $BASH_COMMAND" >&2' ERR
export DM_DISABLE_UDEV=1 # unless a script starts udev, dmsetup makes the device nodes itself

NAME_PREFIX=iqn.2026-11.org.example
PATIENCE=60 # seconds; generous, since the machine may be busy

say() { printf '== [%7.2f] %s\n' "$(cut -d' ' -f1 /proc/uptime)" "$*"; }

fail() {
    say "FAIL: $*" >&2
    exit 1
}

# until_true COMMAND...: retry COMMAND until it succeeds.
until_true() {
    local give_up=$((SECONDS + PATIENCE))
    until "$@" >/dev/null 2>&1; do
        [ $SECONDS -lt $give_up ] || fail "not within $PATIENCE s: $*"
        sleep 0.05
    done
}

# expect PATTERN COMMAND...: COMMAND must succeed and print a line that matches the extended regular expression.
expect() {
    local pattern=$1 output
    shift
    echo "+ $*"
    output=$("$@" 2>&1) || fail "status $? from: $* : $output"
    printf '%s\n' "$output"
    grep -Eq -- "$pattern" <<<"$output" || fail "no line with '$pattern' from: $*"
}

# expect_refused PATTERN COMMAND...: COMMAND must fail and print a line that matches PATTERN.
expect_refused() {
    local pattern=$1 output
    shift
    echo "+ $*   (must fail)"
    if output=$("$@" 2>&1); then fail "succeeded, and must not: $* : $output"; fi
    printf '%s\n' "$output"
    grep -Eq -- "$pattern" <<<"$output" || fail "failed, but no line with '$pattern' from: $*"
}

# expect_equal WANTED FOUND WHAT
expect_equal() { [ "$1" = "$2" ] || fail "$3: '$2' instead of '$1'"; }

# ---- sessions -------------------------------------------------------------------------------------------------------

# Each initiator name has its own iscsiadm interface, so that one guest can act as several initiators.
make_initiator() {
    iscsiadm -m iface -I "$1" >/dev/null 2>&1 && return
    iscsiadm -m iface -I "$1" --op new >/dev/null
    iscsiadm -m iface -I "$1" --op update -n iface.transport_name -v tcp \
        -n iface.initiatorname -v "$NAME_PREFIX:$1" >/dev/null
}

# node NAME ARGUMENT...: run iscsiadm on that initiator's node record for $TARGET at $PORTAL.
node() {
    local name=$1
    shift
    iscsiadm -m node -T "$TARGET" -p "$PORTAL" -I "$name" "$@"
}

# prepare_login NAME [SETTING=VALUE]...: create a node record with these non-default settings.
prepare_login() {
    local name=$1 setting changes=()
    shift
    for setting in node.startup=manual node.session.initial_login_retry_max=1 node.conn[0].timeo.login_timeout=30 "$@"; do
        changes+=(-n "${setting%%=*}" -v "${setting#*=}")
    done
    make_initiator "$name"
    node "$name" --op new >/dev/null
    node "$name" --op update "${changes[@]}" >/dev/null
}

# login NAME [SETTING=VALUE]...: log the initiator in to $TARGET at $PORTAL.
login() {
    prepare_login "$@"
    node "$1" --login
}

logout() { node "$1" --logout; }

# session_of NAME: print the sysfs directory of the initiator's session.
session_of() {
    local session
    for session in /sys/class/iscsi_session/session*; do
        [ "$(cat "$session/ifacename" 2>/dev/null)" = "$1" ] && echo "$session" && return
    done
    return 1
}

connection_of() {
    local session
    session=$(session_of "$1")
    echo "/sys/class/iscsi_connection/connection${session##*session}:0"
}

_disk_folder() { compgen -G "$(session_of "$1")/device/target*/*:*:*:$2/block/sd*"; }
_disk_ready() { [ "$(cat "$(_disk_folder "$1" "$2")/size")" -gt 0 ]; }

# disk_of NAME LUN: wait for the LUN's block device, and print its path.
disk_of() {
    until_true _disk_ready "$1" "$2"
    echo "/dev/$(basename "$(_disk_folder "$1" "$2")")"
}

# sg_of DEVICE: the SCSI generic node of a block device
sg_of() { echo "/dev/$(ls "/sys/block/${1#/dev/}/device/scsi_generic")"; }

# sg_turs 1.48 exits with 0 after a unit attention and for a port in standby, even with --low.
test_unit_ready() { sg_raw "$1" 00 00 00 00 00 00; }

write_block() { dd if=/dev/zero of="$1" bs=4096 count=1 oflag=direct status=none; }

drop_caches() {
    sync
    echo 3 >/proc/sys/vm/drop_caches
}

# log_in_to_both_sites: create /dev/mapper/both, with a path group for LUN 1 of each site, as multipath-tools would.
# Sets the arrays $disks and $numbers.
log_in_to_both_sites() {
    disks=() numbers=()
    for site in 0 1; do
        local TARGET=TARGET_$site PORTAL=PORTAL_$site
        TARGET=${!TARGET} PORTAL=${!PORTAL} login "path-$site" node.session.timeo.replacement_timeout=5
        disks+=("$(disk_of "path-$site" 1)")
        numbers+=("$(cat "/sys/block/${disks[site]#/dev/}/dev")")
    done
    dmsetup create both --table "0 $(blockdev --getsz "${disks[0]}") multipath 1 queue_if_no_path 0 2 1 \
        round-robin 0 1 1 ${numbers[0]} 1 round-robin 0 1 1 ${numbers[1]} 1"
    dmsetup mknodes
}

# ---- the course of a test -------------------------------------------------------------------------------------------

begin_test() {
    mkdir -p /m
    systemctl stop 'systemd-udevd*' 'multipathd*'
    dmesg --clear
}

start_udev() {
    unset DM_DISABLE_UDEV
    systemctl start systemd-udevd
}

# wait_for_passes COUNT: wait until load.sh has ended COUNT further passes.
wait_for_passes() {
    count_passes() { cat /run/passes 2>/dev/null | wc -l; }
    local goal=$(($(count_passes) + $1))
    has_passed() { [ "$(count_passes)" -ge $goal ]; }
    PATIENCE=180 until_true has_passed
}

no_errors_in_kernel_log() {
    local errors
    errors=$(dmesg | grep -E 'I/O error|EXT4-fs error|EXT4-fs warning|Aborting journal|Remounting filesystem' || true)
    [ -z "$errors" ] || fail "the kernel saw errors: $errors"
}

end_test() {
    touch /run/stop
    {
        dmsetup message both 0 fail_if_no_path || true
        umount --lazy /m || true
        dmsetup remove_all || true
        iscsiadm -m node --logoutall=all || true
        iscsiadm -m node --op delete || true
    } &>/dev/null
}
