#!/bin/sh
# Stands in for virsh. The URI is a directory, in which a domain is the files NAME.xml and NAME.on.
cd "$3" || exit 1
command=$4 name=$6
case $command in
list) exit 0 ;;
define) exec cp "$6" "$(sed -n 's|.*<name>\(.*\)</name>.*|\1|p' "$6").xml" ;;
esac
if [ ! -e "$name.xml" ]; then
    echo "error: failed to get domain '$name'" >&2
    exit 1
fi
if [ -e "$name.on" ]; then state=running; else state="shut off"; fi
case $command in
domstate) echo "$state" ;;
dominfo) echo "State: $state" ;;
dumpxml) cat "$name.xml" ;;
undefine) rm "$name.xml" ;;
start)
    [ -S "$(sed -n "s|.*socket='\([^']*\)'.*|\1|p" "$name.xml")" ] || exit 1
    touch "$name.on" && echo "start $name ${3##*/}" >>../history
    ;;
shutdown | destroy) rm "$name.on" && echo "stop $name ${3##*/}" >>../history ;;
esac
