# Turn a guest with systemd into node NUMBER of target/docs/pacemaker.md, as it is before the first step of that page.
set -eu

# The work of the maintainer scripts of Debian's packages, which are only unpacked.
systemd-sysusers
systemd-sysusers --inline 'g haclient -' 'u hacluster -:haclient - /var/lib/pacemaker'
install -d -o hacluster -g haclient /var/log/pacemaker /var/lib/pacemaker{,/cib,/pengine,/blackbox,/cores}
mkdir -p /usr/local/bin /var/log/corosync /var/log/crmsh /var/lib/corosync
echo "InitiatorName=iqn.1993-08.org.debian:node$NUMBER" >/etc/iscsi/initiatorname.iscsi

# The work of scripts/install, which needs the network.
"/opt/pairvol/python/bin/$PYTHON" -m venv --without-pip /usr/local/lib/pairvol
printf '%s\n' /opt/pairvol/source "/opt/pairvol/venv/lib/$PYTHON/site-packages" \
    >"/usr/local/lib/pairvol/lib/$PYTHON/site-packages/checkout.pth"
sed '1c#!/usr/local/lib/pairvol/bin/python' /opt/pairvol/venv/bin/pairvol >/usr/local/lib/pairvol/bin/pairvol
chmod +x /usr/local/lib/pairvol/bin/pairvol
ln -sf /usr/local/lib/pairvol/bin/pairvol /usr/local/bin/

cat >/etc/systemd/system/address.service <<END
[Unit]
Before=network-online.target corosync.service
[Service]
Type=oneshot
ExecStart=ip address replace 192.0.2.10$NUMBER/24 dev vec0
ExecStart=mkdir -p /run/resource-agents
[Install]
WantedBy=multi-user.target
END
cat >/etc/systemd/system/shop.service <<END
[Service]
ExecStart=/usr/bin/python3 $(dirname "$0")/records.py /srv/shop/records /share/acknowledged
END
SYSTEMCTL_SKIP_SYSV=1 systemctl enable --quiet address iscsid open-iscsi multipathd corosync pacemaker
systemctl start address iscsid multipathd
