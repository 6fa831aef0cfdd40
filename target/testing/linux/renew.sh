# shellcheck shell=bash
# Runs in a Linux host. Each argument is a path whose file the machine has deleted, and may have created again.
#
# overlayfs fails each lookup of such a name with ESTALE for as long as a process has the old file open, as when a test
# rebuilds a running program. A new overlay of the same layers has no such memory, so it is mounted on the directory.
set -eu
files=/run/pairvol-files

is_stale() { [[ $(LC_ALL=C stat -- "$1" 2>&1) == *"Stale file handle" ]]; }

for path; do
    is_stale "$path" || continue
    while is_stale "$path"; do path=${path%/*}; done

    # A second copy of the test's own mount would keep its disk busy. Those of the machine's files can be repeated.
    mounts=()
    while IFS=' ' read -r type target; do
        target=$(printf %b "$target")
        [[ $target == "$path"/* ]] || continue
        [[ $type == overlay || $type == virtiofs ]] || continue 2
        mounts+=("$target")
    done < <(findmnt --raw --noheadings --output FSTYPE,TARGET)

    new=$(mktemp --directory $files/overlays/XXXXXX)
    work=$(mktemp --directory $files/disk/work.XXXXXX)
    mount -t overlay -o "lowerdir=$files/machine,upperdir=$files/disk/fresh,workdir=$work" overlay "$new"
    mount --make-private "$new"
    for target in "${mounts[@]}"; do mount --bind "$target" "$new$target" || true; done
    mount --rbind "$new$path" "$path"
done
