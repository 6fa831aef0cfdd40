# The end of init.sh in a guest with a system disk: start systemd, with the agent as one of its services.
unit=/etc/systemd/system/guest-agent.service
if [ ! -e $unit ]; then # the first boot: drop the identity and the services of the host
    rm -rf /etc/systemd/system/* /etc/rc?.d /etc/fstab /etc/hostname /etc/machine-id /var/log/journal /.dockerenv
    tr -d - </proc/sys/kernel/random/uuid >/etc/machine-id
    printf '%s\n' "127.0.0.1 localhost $PAIRVOL_NAME" >/etc/hosts
    cat >$unit <<END
[Service]
EnvironmentFile=/run/guest-agent.env
ExecStart=/bin/bash $PAIRVOL_GUEST/agent.sh
[Install]
WantedBy=multi-user.target
END
    cat >/etc/systemd/system/guest-journal.service <<END
[Unit]
# It also records the shutdown.
DefaultDependencies=no
After=systemd-journald.service systemd-journal-flush.service
[Service]
ExecStart=/bin/journalctl --follow --no-tail --output=short-precise
StandardOutput=append:/share/journal.log
[Install]
WantedBy=multi-user.target
END
    systemctl --root=/ --quiet enable guest-agent guest-journal
    # systemd-tmpfiles would empty /tmp, in which the checkout may be mounted.
    systemctl --root=/ --quiet mask getty.target systemd-logind.service timers.target systemd-tmpfiles-setup.service
fi
env | grep -E '^(PAIRVOL_|HOME=|LC_ALL=)' >/run/guest-agent.env

# Services cannot read a checkout or a Python in a home directory.
mkdir -p /opt/pairvol/source /opt/pairvol/venv /opt/pairvol/python
mount -n --bind "$PAIRVOL_ROOT" /opt/pairvol/source
mount -n --bind "$PAIRVOL_VENV" /opt/pairvol/venv
from_host "$PAIRVOL_PYTHON" /opt/pairvol/python # a guest of another release has its own /usr
exec /lib/systemd/systemd --unit=multi-user.target
