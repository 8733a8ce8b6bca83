#!/bin/sh
# Stands in for virsh. The state of the domain `vm` is a file for each node, and a URI ends with the node's name.
node=${3##*/} command=$4 domain=$6
if [ "$command" = list ]; then
    if grep -qsE 'running|paused' "vm.$node"; then echo vm; fi
    exit 0
fi
if [ "$domain" != vm ]; then
    echo "error: failed to get domain '$domain'" >&2
    exit 1
fi
state=$(cat "vm.$node" 2>/dev/null || echo "shut off")
saved=no
if [ "$state" = saved ]; then
    state="shut off" saved=yes
    if [ "$command $7" = "start " ]; then command=resume; fi
fi
become() { echo "$2" >"vm.$1.new" && mv "vm.$1.new" "vm.$1"; }
case $command in
domstate) echo "$state" ;;
dominfo) printf 'State: %s\nMax memory: 1024 KiB\nAutostart: disable\nManaged save: %s\n' "$state" "$saved" ;;
domblklist) printf ' vda   /dev/cairn/vm-root\n vdb   vm-data\n sda   -\n' ;;
start | resume) become "$node" running && echo "$command vm $node" >>history ;;
shutdown | destroy) become "$node" "shut off" && echo "stop vm $node" >>history ;;
migrate)
    if [ -e vm.unmovable ]; then
        echo "error: unsafe migration" >&2
        exit 1
    fi
    for uri; do :; done
    become "${uri##*/}" paused && become "$node" "shut off" && echo "stop vm $node" >>history
    ;;
esac
