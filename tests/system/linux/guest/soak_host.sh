# A cluster node of the soak test. It runs the script of `pairvol host add`, and writes records to the multipath
# devices $VOLUMES (NAME=WWID …). It then sends the harness's requests to the quorum disk $QUORUM.
. "$PAIRVOL_GUEST/default_host.sh"
cd "$PAIRVOL_ROOT"
export PYTHONDONTWRITEBYTECODE=1
python=$PAIRVOL_VENV/bin/python

# Emulate `pairvol shim --systemd -`: the unit restarts the shim whenever it ends.
pairvol() {
    read -r token
    while true; do
        "$python" -m target shim "$token" >/dev/null 2>>/share/shim.log &
        echo $! >/run/shim.pid
        wait $! || true
    done >/dev/null 2>&1 &
    until_true grep -q ':0CBD 00000000:0000 0A' /proc/net/tcp # listening on port 3261
}
run_setup

for volume in $VOLUMES; do
    until_true test -e "/dev/mapper/${volume#*=}"
    "$python" -m tests.campaigns.chaos.soak.writer "$NUMBER" "/dev/mapper/${volume#*=}" "/share/${volume%=*}.records" &
done
until_true test -e "$QUORUM"
coproc client { "$python" -m tests.campaigns.chaos.soak.quorum_client "$QUORUM"; }
announce ready

while hear_order; do
    echo "$order" >&"${client[1]}"
    read -r result <&"${client[0]}"
    announce "$order" "$result"
done
