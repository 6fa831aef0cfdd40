# describe DISK NAME: write the view of the kernel, multipath and sg3_utils to /share/NAME.*
describe() {
    local disk=$1 name=${1#/dev/} out=/share/$2
    udevadm settle
    local wwid=$(udevadm info --query=property --property=ID_SERIAL --value "$disk")
    (
        cd "/sys/block/$name"
        grep -H . size ro removable queue/{*_block_size,*_io_size,*_bytes,*_granularity,max_*,rotational,write_cache,fua}
        grep -H . alignment_offset
        cd device/scsi_disk/*
        grep -H . provisioning_mode thin_provisioning zeroing_mode cache_type FUA max_write_same_blocks protection_type
    ) >"$out.kernel"
    multipath -d -v3 "$disk" 2>&1 | sed -nE "s/.* ($name|$wwid): (.*(\(setting|prio =).*)/\2/p" |
        grep -v ^alias | sort -u >"$out.multipath"
    sg_inq -d "$disk" >"$out.sg_inq"
    sg_vpd -a "$disk" >"$out.sg_vpd" 2>&1 || echo "status $?" >>"$out.sg_vpd"
    sg_opcodes "$disk" >"$out.sg_opcodes"
    expect 'records out' dd if=/dev/zero of="$disk" bs=8M count=1 oflag=direct conv=fsync
    grep -q discard_max_bytes:0 "$out.kernel" || blkdiscard "$disk"
}
