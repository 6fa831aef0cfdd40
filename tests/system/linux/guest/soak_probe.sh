# Print the status and the number of descriptors of the soak test's shim, or with $KILL kill it.
shim=$(cat /run/shim.pid)
[ -z "${KILL:-}" ] || exec kill -KILL "$shim"
cat "/proc/$shim/status"
echo "Descriptors: $(ls "/proc/$shim/fd" | wc -l)"
