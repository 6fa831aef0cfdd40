# Send RESERVE(6) or RELEASE(6) to the quorum disk on request from the harness, and announce the result.
. "$PAIRVOL_GUEST/lib.sh"
login plain
disk=$(disk_of plain 0)
# send OPERATION-CODE: the result is GOOD, CONFLICT or sg_raw's exit status. Retries after a unit attention.
send() {
    local status
    for _ in 1 2 3 4 5; do
        status=0
        sg_raw "$disk" "$1" 00 00 00 00 00 >/tmp/answer 2>&1 || status=$?
        [ $status = 6 ] || break
    done
    cat /tmp/answer
    case $status in
        0) answer=GOOD ;;
        24) answer=CONFLICT ;;
        *) answer=status-$status ;;
    esac
}
announce ready
while hear_order; do
    case $order in
        reserve) send 16 ;;
        release) send 17 ;;
        end) break ;;
    esac
    announce answer $answer
done
logout plain
