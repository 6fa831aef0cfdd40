# The quorum disk's owner logs out and in. open-iscsi increments the ISID, but the host must remain the owner.
for time in first second; do
    login plain
    disk=$(disk_of plain 0)
    until_true test_unit_ready "$disk"
    expect 'SCSI Status: Good' sg_raw "$disk" 16 00 00 00 00 00
    echo "$time login" | dd of="$disk" bs=4096 conv=sync oflag=direct status=none
    logout plain
done
no_errors_in_kernel_log
