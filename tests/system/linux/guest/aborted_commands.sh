# Two writes that the array holds until another initiator aborts them: by a LUN reset, and then by fencing.
. "$PAIRVOL_GUEST/lib.sh"
login one
login two
first=$(disk_of one 0)
second=$(disk_of two 0)
sg_persist --out --register --param-sark=0xaaa "$first"
sg_persist --out --register --param-sark=0xbbb "$second"
sg_persist --out --reserve --param-rk=0xbbb --prout-type=5 "$second"

# Start a write as the job $writer, and return when the array holds it.
start_write() {
    announce ready
    hear_order
    dd if=/dev/zero of="$first" bs=4096 count=1 oflag=direct status=none &
    writer=$!
    hear_order
}

start_write
sg_reset --device --no-esc "$(sg_of "$second")"
wait $writer
until_true sg_turs --low "$second"

start_write
sg_persist --out --preempt-abort --param-rk=0xbbb --param-sark=0xaaa --prout-type=5 "$second"
if wait $writer; then fail "the write of the fenced initiator has succeeded"; fi
logout one
logout two
