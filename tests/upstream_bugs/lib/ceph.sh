# Sourced by the Ceph scripts. Unpacks Debian 12's packages in a temporary directory, starts a monitor and one
# in-memory OSD on loopback, and creates the image rbd/disk. `expect TEXT` runs the Python code on its standard input
# and compares the output with TEXT.
VERSION=16.2.15+ds-0+deb12u2
work=$(mktemp -d)
trap 'kill -9 $(jobs -p) 2>/dev/null || true; wait 2>/dev/null; rm -rf "$work"' EXIT
cd "$work"
pinned=({ceph-{mon,osd,base,common},librados2,librbd1,python3-{rados,rbd}}="$VERSION")
mapfile -t needed < <(apt-get install --simulate --no-install-recommends "${pinned[@]}" | awk '/^Inst/ {print $2}')
apt-get -qq -o APT::Sandbox::User="$(id -un)" download "${needed[@]}" "${pinned[@]}"
for package in *.deb; do dpkg -x "$package" .; done
lib=$(dirname "$work"/usr/lib/*/rados-classes)
export PATH=$work/usr/bin:$PATH LD_LIBRARY_PATH=$lib:$lib/ceph:$work/lib/${lib##*/} PYTHONPATH=$work/usr/lib/python3/dist-packages
export CEPH_CONF=$work/ceph.conf
fsid=$(cat /proc/sys/kernel/random/uuid) monitor="[v2:127.0.0.1:$((10000 + RANDOM % 2000))]"
printf '%s\n' '[global]' "fsid=$fsid" "mon_host=$monitor" auth_{cluster,service,client}_required=none \
    ms_bind_msgr1=false log_file= admin_socket= {run,crash}_dir="$work" "mon_cluster_log_file=$work/log" \
    "mon_data=$work/mon" "osd_data=$work/osd" osd_objectstore=memstore osd_pool_default_size=1 mon_data_avail_crit=1 \
    "plugin_dir=$lib/ceph" "erasure_code_dir=$lib/ceph/erasure-code" "osd_class_dir=$lib/rados-classes" \
    '[osd]' {public,cluster}_addr=127.0.0.1 >ceph.conf
{
    monmaptool --create --fsid "$fsid" --addv a "$monitor" map
    ceph-mon --mkfs -i a --monmap map
    ceph-mon -f -i a &
    ceph osd new "$fsid"
    mkdir osd && ceph-osd -i 0 --mkfs --osd-uuid "$fsid"
    ceph-osd -f -i 0 &
    ceph osd pool create rbd 1
    timeout 120 rbd create --size 64M rbd/disk
} >>start.log 2>&1 || { tail start.log && exit 2; }

expect() {
    local seen
    seen=$(timeout 120 /usr/bin/python3 -c "
import rados, rbd
def client(**settings):
    cluster = rados.Rados(conffile='', conf={'rbd_cache': 'false', 'err_to_stderr': 'false', **settings})
    cluster.connect()
    return cluster, rbd.Image(cluster.open_ioctx('rbd'), 'disk')
EXCLUSIVE = rbd.RBD_LOCK_MODE_EXCLUSIVE
$(cat)")
    echo "Ceph $VERSION: $seen"
    [ "$seen" = "$1" ] || { echo "CHANGED: it was: $1" && exit 1; }
}
