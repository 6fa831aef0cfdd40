# The Debian packages that the system tests and benchmarks need. Source this file after environment.sh (bash).
# Only the option --install calls pairvol_install_packages; every other script only checks.

# Prints one line per package: a command or file pattern that shows it is installed, its name, and its purpose.
pairvol_package_table() {
    local headers
    headers="$("$(pairvol_base_python)" -c 'import sysconfig; print(sysconfig.get_path("include"))')"
    cat <<TABLE
iscsi-test-cu libiscsi-bin libiscsi's conformance suite
tgtd tgt the reference target of the benchmarks and the cookbook
nbdkit nbdkit NBD volumes
qemu-img qemu-utils QEMU's iSCSI initiator, and the replicating peer of the benchmarks
/usr/lib/*/qemu/block-iscsi.so qemu-block-extra QEMU's iSCSI initiator
qemu-system-x86_64 qemu-system-x86 the initiators of iPXE and OVMF
mformat mtools the initiators of iPXE and OVMF
rsync rsync the guide to moving a site
mosquitto mosquitto MQTT events with a real broker
etcd etcd-server etcd as the witness
strace strace failing flushes at the witness
/usr/lib/python3/dist-packages/rbd.*.so python3-rbd Ceph's commands and libraries
/usr/lib/python3/dist-packages/rados.*.so python3-rados Ceph's commands and libraries
tshark tshark packet traces
systemd-analyze systemd the service units
debootstrap debootstrap the service units, and scripts/verify debian
prometheus prometheus metrics, alert rules and the dashboard
mandb man-db the manual pages in the wheel
hexdump bsdextrautils dumps in device profiles
xxd xxd dumps in device profiles
sg_inq sg3-utils dumps in device profiles
chromium chromium the web UI
openssl openssl the TLS commands in the documentation
curl curl the HTTP control interface, and the API
jq jq the guide to automation
ansible-playbook ansible-core the shipped playbook
git git the commit in the version of a build
gpg gnupg signed repositories, for the download of the guest
mkfs.ext4 e2fsprogs stalled and failing disks
mkfs.xfs xfsprogs full volumes on XFS
/sbin/fdisk fdisk the partition tables of imported images
bindfs bindfs hung mounts
losetup mount stalled and failing disks
ip iproute2 Linux guests
unshare util-linux Linux guests
gcc gcc cython-iscsi and the benchmarks' load generator
/usr/include/string.h libc6-dev cython-iscsi and the benchmarks' load generator
/usr/include/iscsi/iscsi.h libiscsi-dev cython-iscsi and the benchmarks' load generator
/usr/include/libnbd.h libnbd-dev NBD volumes and the benchmarks' load generator
$headers/Python.h python3-dev cython-iscsi, an independent initiator
TABLE
}

# Prints "package purpose" for each missing package, of those named or of the whole table.
pairvol_missing_packages() {
    local probe package purpose
    while read -r probe package purpose; do
        [ $# = 0 ] || [[ " $* " = *" $package "* ]] || continue
        case "$probe" in
            /*) compgen -G "$probe" >/dev/null && continue ;;
            *) command -v "$probe" >/dev/null && continue ;;
        esac
        printf '%-18s %s\n' "$package" "$purpose"
    done < <(pairvol_package_table)
}

# pairvol_require_packages [PACKAGE...]: if any is missing, prints the install command and exits with status 2.
pairvol_require_packages() {
    local missing
    missing="$(pairvol_missing_packages "$@")"
    [ -n "$missing" ] || return 0
    cat >&2 <<END
pairvol: these Debian packages are missing:
$(sed 's/^/  /' <<<"$missing")
Install them with:
  sudo apt-get install --no-install-recommends $(cut -d' ' -f1 <<<"$missing" | xargs)
Debian starts and enables the daemons in these packages. To install them without that, run:
  sudo scripts/test --install
END
    exit 2
}

# Prints the symbolic links that make systemd or SysV init start a service at boot.
pairvol_boot_links() {
    { find /etc/systemd/{system,user} -type l; find /etc/rc[2-5S].d -type l -name 'S*'; } 2>/dev/null | LC_ALL=C sort
}

# pairvol_disable_new_services LINKS: disables what was enabled since pairvol_boot_links printed LINKS.
pairvol_disable_new_services() {
    local link
    while read -r link; do
        case "$link" in
            /etc/systemd/*) rm -f "$link" ;;
            *) [ ! -L "$link" ] || update-rc.d "${link##*/S[0-9][0-9]}" disable >/dev/null 2>&1 ;;
        esac
    done < <(LC_ALL=C comm -13 <(printf '%s\n' "$1") <(pairvol_boot_links))
}

# Installs the missing packages. Leaves none of their services running or enabled, also after a failure or Ctrl-C.
pairvol_install_packages() (
    mapfile -t packages < <(pairvol_missing_packages "$@" | cut -d' ' -f1)
    [ "${#packages[@]}" -gt 0 ] || return 0
    command -v apt-get >/dev/null || { pairvol_say "--install needs apt-get (Debian or a derivative)"; return 1; }
    pairvol_say "installing ${packages[*]}"
    # Maintainer scripts ask policy-rc.d before they start a service; status 101 forbids it.
    policy=/usr/sbin/policy-rc.d links="$(pairvol_boot_links)"
    clean_up() {
        rm -f "$policy"
        [ ! -e "$policy.pairvol-saved" ] && [ ! -L "$policy.pairvol-saved" ] || mv "$policy.pairvol-saved" "$policy"
        pairvol_disable_new_services "$links"
    }
    [ ! -e "$policy" ] || mv --no-clobber "$policy" "$policy.pairvol-saved"
    trap clean_up EXIT
    trap 'exit 130' INT TERM HUP
    printf '#!/bin/sh\nexit 101\n' >"$policy"
    chmod 755 "$policy"
    apt=(env DEBIAN_FRONTEND=noninteractive apt-get -q -y -o DPkg::Lock::Timeout=300 -o Acquire::Retries=3)
    set -o pipefail
    { "${apt[@]}" update && "${apt[@]}" install --no-install-recommends "${packages[@]}"; } </dev/null 2>&1 |
        grep --line-buffered -E '^(E:|Err:|dpkg:|Fetched|Need to get|Setting up)' >&2
)
