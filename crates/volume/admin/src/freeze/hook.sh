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
    domain=$2
    # OpenNebula names each domain one-ID, whatever the prefix. Disk 0 of lab-42 is the volume lab-5-42-0, or lab-5.
    if printf '%s\n' "$2 $3" | grep -qxE '([a-z][a-z0-9]*)-([0-9]+) \1-[0-9]+(-\2-[0-9]+)?'; then
        virsh domid --domain="$2" >/dev/null 2>&1 || domain=one-${2##*-}
    fi
    virsh --quiet "domfs$1" --domain="$domain" && exit 0
else
    echo "this host has neither qm nor virsh, nor $CAIRN_FREEZE_HOOK"
fi
exit 3
