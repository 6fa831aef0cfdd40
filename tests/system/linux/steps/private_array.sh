# The kernel's initiator needs no access rule for a file that an array on the same machine serves.
PORTAL=127.0.0.1:3290
truncate -s 8M /tmp/private.img
pairvol serve --portal $PORTAL --iqn "$TARGET" --volume file=/tmp/private.img >/tmp/private.out &
trap "kill $!" EXIT
until_true grep -q '^ready' /tmp/private.out
login local
dd if=/dev/urandom of=/tmp/written bs=4k count=1 status=none
dd if=/tmp/written of="$(disk_of local 0)" oflag=direct bs=4k status=none
logout local
cmp -n 4096 /tmp/written /tmp/private.img
