# Create disks of 8 MiB: LIO at port 3260, tgt at port 3261, and scsi_debug. LUN 1 has default settings, like the shipped
# device profiles, and LUN 2 is thin with blocks of 4096 bytes. Describe and capture them, in /share.
mkdir /share
modprobe -a configfs target_core_mod target_core_file iscsi_target_mod
start_udev

mountpoint -q /sys/kernel/config || mount -t configfs none /sys/kernel/config
group=/sys/kernel/config/target/iscsi/$NAME_PREFIX:lio/tpgt_1
for lun in 1 2; do
    store=/sys/kernel/config/target/core/fileio_0/disk$lun
    mkdir -p $store "$group/lun/lun_$lun" "$group/np/0.0.0.0:3260"
    echo fd_dev_name=/tmp/lio$lun.img,fd_dev_size=$((8 << 20)) >$store/control
    cat /proc/sys/kernel/random/uuid >$store/wwn/vpd_unit_serial # as targetcli does
    echo 1 >$store/enable
    [ $lun = 1 ] || echo 1 >$store/attrib/emulate_tpu
    [ $lun = 1 ] || echo 4096 >$store/attrib/block_size
    ln -s $store "$group/lun/lun_$lun/disk"
done
for setting in authentication=0 generate_node_acls=1 demo_mode_write_protect=0; do
    echo "${setting#*=}" >"$group/attrib/${setting%=*}"
done
echo 1 >"$group/enable"

truncate -s 8M /tmp/tgt.img /tmp/thin.img
tgtd --iscsi portal=0.0.0.0:3261
until_true tgtadm --lld iscsi --mode target --op new --tid 1 --targetname "$NAME_PREFIX:tgt"
tgtadm --lld iscsi --mode logicalunit --op new --tid 1 --lun 1 --backing-store /tmp/tgt.img
tgtadm --lld iscsi --mode logicalunit --op new --tid 1 --lun 2 --backing-store /tmp/thin.img --blocksize 4096
tgtadm --lld iscsi --mode logicalunit --op update --tid 1 --lun 2 --params thin_provisioning=1
tgtadm --lld iscsi --mode target --op bind --tid 1 --initiator-address ALL

modprobe scsi_debug
until_true test -b /dev/sda

. describe.sh
TARGET=$NAME_PREFIX:lio PORTAL=127.0.0.1:3260 login lio
TARGET=$NAME_PREFIX:tgt PORTAL=127.0.0.1:3261 login tgt
describe /dev/sda scsi_debug.real
for name in lio tgt; do
    describe "$(disk_of $name 1)" $name.real
    describe "$(disk_of $name 2)" ${name}_thin.real
done

disk=$(disk_of tgt 1)
sg_inq -HHH "$disk" >/share/inquiry.hex
sg_readcap --long -HHH "$disk" >/share/capacity.hex
sg_vpd --all -HHH "$disk" >/share/vpd.hex
sg_modes -aa -HHH "$disk" >/share/mode.hex
sg_modes -aa --control=1 -HHH "$disk" >/share/changeable.hex
sg_opcodes -HHH "$disk" >/share/commands.hex

pairvol capture "$(sg_of /dev/sda)" >/share/scsi_debug.shipped.toml
pairvol capture /dev/sda --keep-identifiers >/share/scsi_debug.kept.toml
for target in lio:3260 tgt:3261; do
    name=${target%:*} url=iscsi://127.0.0.1:${target#*:}/$NAME_PREFIX:${target%:*}
    pairvol capture "$url/1" >"/share/$name.shipped.toml"
    pairvol capture "$url/1" --keep-identifiers >"/share/$name.kept.toml"
    pairvol capture "$url/2" --keep-identifiers >"/share/${name}_thin.kept.toml"
done

# multipath would join a real disk and the volume with its WWID.
TARGET=$NAME_PREFIX:lio PORTAL=127.0.0.1:3260 logout lio
TARGET=$NAME_PREFIX:tgt PORTAL=127.0.0.1:3261 logout tgt
echo 1 >/sys/block/sda/device/delete
