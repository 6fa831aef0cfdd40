# Scan a single LUN, as Kubernetes and OpenStack do. The kernel has seen no LU of the target yet, so it assumes SCSI-2
# and also puts the LUN in the CDB.
login plain node.session.scan=manual
session=$(session_of plain)
host=$(realpath "$session/device/.." | grep -o '[0-9]*$')
expect_equal "" "$(compgen -G "/sys/class/scsi_device/$host:*" || true)" "units before the scan"
echo "0 0 $LUN" >"/sys/class/scsi_host/host$host/scan"
expect_equal "$host:0:0:$LUN" "$(basename -a /sys/class/scsi_device/"$host":*)" "units after the scan"
disk=$(disk_of plain "$LUN")
echo "$LUN" | dd of="$disk" bs=4096 conv=sync oflag=direct status=none
expect_equal "$LUN" "$(dd if="$disk" bs=4096 count=1 iflag=direct status=none | head -n 1)" "what was written"
logout plain
no_errors_in_kernel_log
