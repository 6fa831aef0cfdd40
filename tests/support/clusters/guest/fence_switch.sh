#!/bin/sh
# A fence agent whose power switch is the test. It creates /share/switch-off-NODE, and succeeds when the test has killed
# that node and removed the file. If the test does not answer, it fails like a switch that is lost with its site.
while IFS='=' read -r name value; do
    case $name in
        action) action=$value ;;
        nodename) node=$value ;;
    esac
done

case $action in
    metadata) echo '<resource-agent name="fence_switch"><parameters/><actions/></resource-agent>' ;;
    off | reboot)
        touch "/share/switch-off-$node"
        for _ in $(seq 10); do
            sleep 1
            [ -e "/share/switch-off-$node" ] || exit 0
        done
        exit 1
        ;;
esac
