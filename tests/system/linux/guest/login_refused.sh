# Check that a login as INITIATOR with SETTINGS fails with REASON and leaves no session.
. "$PAIRVOL_GUEST/lib.sh"
# shellcheck disable=SC2086
prepare_login "$INITIATOR" $SETTINGS
expect_refused "$REASON" node "$INITIATOR" --login
session_of "$INITIATOR" && fail "there is a session all the same"
say "refused"
