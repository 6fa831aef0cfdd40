# The host that has won the quorum disk logs out and in again. open-iscsi counts its ISID up, and it is the owner all the same.
. "$PAIRVOL_GUEST/lib.sh"
for time in first second; do
    login plain
    disk=$(disk_of plain 0)
    until_true sg_turs "$disk"
    expect 'SCSI Status: Good' sg_raw "$disk" 16 00 00 00 00 00
    echo "$time login" | dd of="$disk" bs=4096 conv=sync oflag=direct status=none
    logout plain
done
no_errors_in_kernel_log
