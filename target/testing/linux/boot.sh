# shellcheck shell=sh
# Runs in a Linux host at each boot, before systemd. It sets the host's identity, and installs the agent.
# host.py sets the variables. Each program delays the boot, so this script uses the shell's own commands.
# shellcheck disable=SC2154

if [ "$FIRST_BOOT" ]; then
    echo "$name" >/etc/hostname
    echo "127.0.0.1 localhost" >/etc/hosts
    echo "InitiatorName=$initiator" >/etc/iscsi/initiatorname.iscsi

    # The unit takes the paths from files, because systemd would expand % and $ in them.
    printf '%s\n' "$path" "$python" "$agent" >/etc/pairvol-agent
    while IFS= read -r line; do printf '%s\n' "$line"; done >/etc/systemd/system/pairvol-agent.service <<'END'
[Unit]
Description=Commands of the test
IgnoreOnIsolate=yes
FailureAction=poweroff-immediate
[Service]
Environment=HOME=/root USER=root LOGNAME=root SHELL=/bin/bash LANG=C.UTF-8
IgnoreSIGPIPE=no
OOMPolicy=continue
TasksMax=infinity
ExecStart=/bin/sh -c '{ read -r PATH; read -r python; read -r agent; } </etc/pairvol-agent; \
    exec "$$python" -IS "$$agent" 2>/dev/console'
END
    ln -s ../pairvol-agent.service /etc/systemd/system/multi-user.target.wants/
fi
[ -d "$directory" ] || mkdir -p "$directory"
