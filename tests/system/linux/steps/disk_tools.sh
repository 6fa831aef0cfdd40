# Check disk management tools: smartd can monitor the disk, and mkfs detects no RAID geometry.
login plain
disk=$(disk_of plain "$LUN")

expect 'SMART Health Status: OK' smartctl --info --health "$disk"
expect 'No Self-tests have been logged' smartctl --all "$disk"
expect 'SMART' smartctl --smart=on "$disk"
echo "$disk -a -d scsi" >/tmp/smartd.conf
expect 'Monitoring 0 ATA/SATA, 1 SCSI/SAS' smartd --configfile=/tmp/smartd.conf --quit=onecheck --debug

queue=/sys/block/$(basename "$disk")/queue
expect_equal "$(cat "$queue/physical_block_size") 0" "$(cat "$queue/minimum_io_size" "$queue/optimal_io_size" | paste -sd' ')" \
    "minimum_io_size and optimal_io_size"
mkfs.ext4 -q -F "$disk"
expect_equal "" "$(dumpe2fs -h "$disk" 2>/dev/null | grep -i 'stride\|stripe' || true)" "stripes of ext4"
expect 'sunit=0 +swidth=0 blks' mkfs.xfs -f -N "$disk"
expect_equal "" "$(mkfs.xfs -f -N "$disk" 2>&1 >/dev/null)" "warnings of mkfs.xfs"
logout plain
