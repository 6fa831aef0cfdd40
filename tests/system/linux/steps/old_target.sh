# The old server of importing.md. "old_target.sh start_tgt" or start_lio serves /srv/db.img to $INITIATOR, whose CHAP
# secret is $SECRET. stop_tgt or stop_lio ends that, and frees the port.
set -eu
name=iqn.2020-01.org.example:disks
store=/sys/kernel/config/target/core/fileio_0/db group=/sys/kernel/config/target/iscsi/$name/tpgt_1

start_tgt() {
    systemctl start tgt
    tgtadm --mode target --op new --tid 1 --targetname $name
    tgtadm --mode logicalunit --op new --tid 1 --lun 1 --backing-store /srv/db.img
    tgtadm --mode account --op new --user node1 --password "$SECRET"
    tgtadm --mode account --op bind --user node1 --tid 1
    tgtadm --mode target --op bind --tid 1 --initiator-name "$INITIATOR"
}

stop_tgt() { systemctl stop tgt; }

start_lio() {
    modprobe -a target_core_mod target_core_file iscsi_target_mod
    systemctl start sys-kernel-config.mount
    mkdir -p $store $group/lun/lun_1 $group/np/0.0.0.0:3260 "$group/acls/$INITIATOR/lun_1"
    echo "fd_dev_name=/srv/db.img,fd_dev_size=$(stat -c %s /srv/db.img)" >$store/control
    cat /proc/sys/kernel/random/uuid >$store/wwn/vpd_unit_serial # as targetcli does
    echo 1 >$store/enable
    echo 1 >$store/attrib/emulate_model_alias # likewise
    echo 4096 >$store/attrib/block_size
    ln -s $store $group/lun/lun_1/disk
    ln -s $group/lun/lun_1 "$group/acls/$INITIATOR/lun_1/disk"
    printf node1 >"$group/acls/$INITIATOR/auth/userid"
    printf %s "$SECRET" >"$group/acls/$INITIATOR/auth/password"
    echo 1 >$group/enable
}

stop_lio() {
    rm "$group/acls/$INITIATOR/lun_1/disk" $group/lun/lun_1/disk
    rmdir $store $group/np/0.0.0.0:3260
}

"$1"
