#!/bin/sh
# A resource that records its actions in a directory. Files there make it fail.
action=$1 dir=$2 name=$CAIRN_HA_RESOURCE node=$CAIRN_HA_NODE
case $action in
start)
    printf '%s\n' "$@" >"$dir/$name.args"
    echo "try $name $node" >>"$dir/history"
    if [ -e "$dir/$name.hangs" ]; then sleep 900; fi
    if [ -e "$dir/$name.broken" ]; then
        echo "no such database" >&2
        exit 1
    fi
    touch "$dir/$name.on.$node"
    echo "start $name $node" >>"$dir/history"
    ;;
stop)
    if [ -e "$dir/$name.stuck.$node" ]; then exit 1; fi
    echo "stop $name $node" >>"$dir/history"
    rm -f "$dir/$name.on.$node"
    ;;
monitor) [ -e "$dir/$name.on.$node" ] ;;
esac
