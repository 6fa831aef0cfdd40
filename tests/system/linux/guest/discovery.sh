# SendTargets discovery (RFC 7143 §4.3, Appendix C) must list the portals, portal group tags and target in FOUND.
. "$PAIRVOL_GUEST/lib.sh"
start_iscsid
make_initiator plain
iscsiadm -m discovery -t st -p "$PORTAL" -I plain | tee /tmp/discovered
expect_equal "$FOUND" "$(sort /tmp/discovered | paste -sd';')" "what discovery found"
