# A host with default settings that also plays the old server of importing.md: $OLD_TARGET, which is tgt or lio, serves
# /share/db.img at berlin's address. The command stop_old_target ends that.
. "$PAIRVOL_GUEST/default_host.sh"
export name=iqn.2020-01.org.example:disks
export store=/sys/kernel/config/target/core/fileio_0/db group=/sys/kernel/config/target/iscsi/$name/tpgt_1

start_tgt() {
    tgtd
    until_true tgtadm --mode target --op new --tid 1 --targetname $name
    tgtadm --mode logicalunit --op new --tid 1 --lun 1 --backing-store /share/db.img
    tgtadm --mode account --op new --user node1 --password "$SECRET"
    tgtadm --mode account --op bind --user node1 --tid 1
    tgtadm --mode target --op bind --tid 1 --initiator-name "$INITIATOR"
}

start_lio() {
    modprobe -a configfs target_core_mod target_core_file iscsi_target_mod
    mount -t configfs none /sys/kernel/config
    mkdir -p $store $group/lun/lun_1 $group/np/0.0.0.0:3260 "$group/acls/$INITIATOR/lun_1"
    echo "fd_dev_name=/share/db.img,fd_dev_size=$(stat -c %s /share/db.img)" >$store/control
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

stop_old_target() {
    if [ "$OLD_TARGET" = tgt ]; then
        tgtadm --mode target --op delete --force --tid 1
    else
        rm "$group/acls/$INITIATOR/lun_1/disk" $group/lun/lun_1/disk
        rmdir $store
    fi
    ip address del 192.0.2.1/24 dev vec0
    sync
    echo 3 >/proc/sys/vm/drop_caches # hostfs closes the file only when it drops the inode
}
export -f stop_old_target

ip address add 192.0.2.1/24 dev vec0
"start_$OLD_TARGET"
iscsiadm -m node -T $name -p 192.0.2.1:3260,1 -o new
for setting in authmethod=CHAP username=node1 "password=$SECRET"; do
    iscsiadm -m node -o update -n "node.session.auth.${setting%=*}" -v "${setting#*=}"
done
iscsiadm -m node --login
until_true test -b /dev/sda
udevadm settle

announce ready
while hear_order; do run_command; done
