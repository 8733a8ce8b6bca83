#!/bin/bash
# The part of `hypervisors.py` in the machine of `tests/guest`. The arguments are a port outside and those of
# `join_cluster.sh`. It runs each line from that port, and answers with the status and the output.
set -u
"$(dirname "$0")/join_cluster.sh" "$2" "$3" || exit
declare -A services held

# boot HOST PROJECT: joins a client of the project, and starts its attachment service.
boot() {
  local token
  token=$(cairn node invite --role client --use "$2") && mkdir "/run/$1" || return
  local -x CAIRN_ATTACH_DIR=/run/$1 CAIRN_CONFIG_DIR=/run/$1/etc
  echo "$1" >/proc/sys/kernel/hostname
  cairn node join "$token" >&2 || return
  setsid cairn attach serve --threads 1 --host-name "$1" >&2 3>&- &
  services[$1]=$!
  until cairn attach status &>/dev/null; do
    kill -0 "${services[$1]}" || return
    sleep 0.5
  done
}

# signal HOST SIGNAL
signal() { kill -s "$2" -- "-${services[$1]}"; }

# hold DEVICE: keeps it open, as QEMU does.
hold() {
  local descriptor
  exec {descriptor}<>"$1" && held[$1]=$descriptor
}

write_block() { echo "$1" | dd bs=4096 oflag=direct conv=sync,notrunc,fsync status=none; }

# put DEVICE TEXT
put() { [ -b "$1" ] && write_block "$2" >"$1"; }

# put_held DEVICE TEXT: writes through the descriptor of `hold`, closes that, and prints the outcome.
put_held() {
  local descriptor=${held[$1]}
  if write_block "$2" 1>&"$descriptor"; then echo written; else echo refused; fi
  exec {descriptor}>&-
}

get() { dd if="$1" bs=4096 count=1 iflag=direct status=none | tr -d '\0'; }

# count DEVICE...: writes 1, 2, 3 and so on to each device in turn, until `stop_counting`.
count() {
  python3 -c 'import itertools, os, sys
disks = [os.open(path, os.O_WRONLY | os.O_SYNC) for path in sys.argv[1:]]
for number in itertools.count(1):
    for disk in disks:
        os.pwrite(disk, str(number).encode().ljust(4096, b"\0"), 0)' "$@" >&2 &
  counter=$!
}

stop_counting() { kill "$counter" && ! wait "$counter"; }

exec 3<>"/dev/tcp/10.0.2.2/$1"
while read -r line <&3; do
  eval "$line" >/run/output
  echo "$? $(tr '\n' ' ' </run/output)" >&3
done
