#!/bin/sh
# Usage: hook.sh freeze|thaw GUEST VOLUME...
# Runs the host's own hook, or asks the guest's agent through Proxmox VE or libvirt. Exit code 3: nothing was frozen.
if [ -e "$CAIRN_FREEZE_HOOK" ]; then
    [ -x "$CAIRN_FREEZE_HOOK" ] && exec "$CAIRN_FREEZE_HOOK" "$@"
    echo "$CAIRN_FREEZE_HOOK is not executable"
elif [ -z "$2" ]; then
    echo "the volume has no tag vm that names its guest"
elif command -v qm >/dev/null; then
    # Only Proxmox VE's own tasks heed this option. It is set for guests that a freeze would hang.
    forbidden='^agent:.*freeze-fs(-on-backup)?=(0|no|off|false)'
    if [ "$1" = freeze ] && qm config "${2##*-}" --current | grep -qiE "$forbidden"; then
        echo "the guest's option freeze-fs is off"
        exit 3
    fi
    # qm also exits with 0 when it prints an error of the guest's agent in place of the number of file systems.
    answer=$(qm guest cmd "${2##*-}" "fsfreeze-$1")
    case $answer in
        '' | *[!0-9]*) printf '%s\n' "$answer" ;;
        *) exit 0 ;;
    esac
elif command -v virsh >/dev/null; then
    virsh --quiet "domfs$1" --domain="$2" && exit 0
else
    echo "this host has neither qm nor virsh, nor $CAIRN_FREEZE_HOOK"
fi
exit 3
