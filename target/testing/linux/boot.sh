# shellcheck shell=sh
# Runs in a Linux host at each boot, before systemd. It sets the host's identity, and installs the agent.
# host.py sets the variables. Each program delays the boot, so this script uses the shell's own commands.
# shellcheck disable=SC2154

if [ "$FIRST_BOOT" ]; then
    echo "$name" >/etc/hostname
    echo "127.0.0.1 localhost" >/etc/hosts
    echo "InitiatorName=$initiator" >/etc/iscsi/initiatorname.iscsi

    # The unit takes the paths from a file, because systemd would expand % and $ in them.
    while IFS= read -r line; do printf '%s\n' "$line"; done >/etc/systemd/system/pairvol-agent.service <<'END'
[Unit]
Description=Commands of the test
IgnoreOnIsolate=yes
After=multipathd.service
FailureAction=poweroff-immediate
[Service]
Environment=HOME=/root USER=root LOGNAME=root SHELL=/bin/bash LANG=C.UTF-8
IgnoreSIGPIPE=no
OOMPolicy=continue
TasksMax=infinity
ExecStart=/bin/sh -c '{ read -r PATH; read -r python; read -r agent; read -r line; } </run/pairvol-agent; \
    exec "$$python" -IS "$$agent" "$$line" 2>/dev/console'
END
    ln -s ../pairvol-agent.service /etc/systemd/system/multi-user.target.wants/
fi
# shellcheck disable=SC2086 # LINE is a pattern
printf '%s\n' "$path" "$python" "$agent" $LINE >/run/pairvol-agent
[ -d "$directory" ] || mkdir -p "$directory"
