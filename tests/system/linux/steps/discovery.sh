# Print the portals, portal group tags and targets of SendTargets discovery (RFC 7143 §4.3, Appendix C).
make_initiator plain
iscsiadm -m discovery -t st -p "$PORTAL" -I plain
