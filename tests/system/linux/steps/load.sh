# Create ext4 on the disk $1, and run fio and file I/O until /run/stop exists. Then verify it. Any error fails the step.
mkfs.ext4 -q -F "$1"
mount "$1" /m
pass=0
until [ -e /run/stop ]; do
    pass=$((pass + 1))
    fio --name=pass --directory=/m --rw=randwrite --bs=4k-64k --size=8M --direct=1 --ioengine=libaio --iodepth=8 \
        --verify=crc32c --verify_fatal=1 --do_verify=1 --randseed=$pass --verify_state_save=0 >/tmp/fio.out ||
        fail "fio saw an error: $(</tmp/fio.out)"
    dd if=/dev/urandom of="/m/file$((pass % 8))" bs=64k count=16 conv=fsync status=none
    echo $pass >>/run/passes
done

(cd /m && sha256sum file*) >/tmp/sums
umount /m
e2fsck -fn "$1"
mount -o ro "$1" /m
(cd /m && sha256sum --quiet --check /tmp/sums) || fail "a file is not what it was"
umount /m
