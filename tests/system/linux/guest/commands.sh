# A host with default settings that runs the commands of the harness.
. "$PAIRVOL_GUEST/default_host.sh"
announce ready
while hear_order; do run_command; done
