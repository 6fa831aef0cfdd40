# Dump a scsi_debug disk in the forms of sg3_utils, to /tmp/dumps/KEY.NUMBER. Number 0 is binary.
# Then serve a LIO disk that requires CHAP at port 3262.
modprobe scsi_debug
until_true test -b /dev/sda
mkdir /tmp/dumps

# dump KEY COMMAND...: save the output of each command in a file.
dump() {
    local key=$1 number=0 command
    shift
    for command in "$@"; do
        $command /dev/sda >"/tmp/dumps/$key.$number"
        number=$((number + 1))
    done
}
dump inquiry 'sg_inq -r -l 96' 'sg_inq -H'{,H,HH,HHH}
dump capacity 'sg_readcap -l -r' 'sg_readcap -l -H'{,H,HH}
dump vpd 'sg_vpd -p di -r' 'sg_vpd -p di -H'{,H,HH,HHH} 'sg_vpd -a -H'{,HH,HHH} 'sg_inq -p 0x83 -H'
# With fewer -H, sg_modes 1.48 decodes the pages. tests/golden/sg3_utils/mode.hex has the plain rows of earlier versions.
dump mode 'sg_modes -a -r' 'sg_modes -a'{,\ -6}\ -HHH
dump commands 'sg_opcodes -r' 'sg_opcodes -H'{,HH}

modprobe -a configfs target_core_mod target_core_file iscsi_target_mod
mkdir -p /tmp/config
mount -t configfs none /tmp/config
store=/tmp/config/target/core/fileio_1/chap
group=/tmp/config/target/iscsi/$NAME_PREFIX:chap/tpgt_1
mkdir -p $store "$group/lun/lun_1" "$group/np/0.0.0.0:3262"
echo fd_dev_name=/tmp/chap.img,fd_dev_size=$((8 << 20)) >$store/control
cat /proc/sys/kernel/random/uuid >$store/wwn/vpd_unit_serial
echo 1 >$store/enable
ln -s $store "$group/lun/lun_1/disk"
echo 1 >"$group/attrib/generate_node_acls" # and thereby write protection
echo 1 >"$group/attrib/authentication"
printf user >"$group/auth/userid"
printf a-secret-of-16-b >"$group/auth/password"
echo 1 >"$group/enable"
