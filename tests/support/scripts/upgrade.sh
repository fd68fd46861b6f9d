#!/bin/bash
# Upgrades three plain hosts from version 0.2 under verified I/O, by the steps of docs/tasks/upgrade.md.
# OLD_DIR and NEW_DIR contain `addax` and `addax-engine`, and NEW_DIR also `addax-perf`. See CONTRIBUTING.md.
set -Eeuo pipefail
shopt -s inherit_errexit

fail() { echo "$0: $*" >&2; exit 1; }
[ $# = 2 ] || fail "usage: $0 OLD_DIR NEW_DIR"
PATH=$PATH:/usr/sbin:/sbin
for program in etcd ip jq nbdcopy; do
    command -v $program >/dev/null || fail "$program is missing; install etcd-server, iproute2, jq and libnbd-bin"
done
if [ -z "${ADDAX_UPGRADE_WORK:-}" ]; then
    work=$(mktemp -d "${TMPDIR:-/tmp}/upgrade.XXXX")
    # All processes, addresses and mounts end with these namespaces.
    ADDAX_UPGRADE_WORK=$work unshare --net --pid --mount-proc --kill-child "$0" "$@" ||
        fail "the test has failed; the nodes' directories and logs remain in $work"
    exec rm -rf "$work"
fi
old=$(realpath "$1")
new=$(realpath "$2")
work=$ADDAX_UPGRADE_WORK
cd "$work"
unset ADDAX_DIR ADDAX_KUBECONFIG ADDAX_DATA_PLANE
trap 'echo "$0: line $LINENO failed: $BASH_COMMAND" >&2' ERR
trap 'exit 1' INT TERM

MIB=$((1 << 20))
HOST=nqn.2026-11.io.addax:host:upgrade
# `checked` and `idle` have checksums in the old version. `idle` is detached, and `standby` follows its backups.
VOLUMES="checked plain idle"
declare -A loads

step() { printf '\n== %d s: %s\n' $SECONDS "$*"; }
on() { ip netns exec "node-$1" "$work/$1.bin/addax" --dir "$work/$1" "${@:2}"; }
addax() { on 1 "$@"; }
pre_upgrade() { ip netns exec node-1 "$new/addax" --dir "$work/1" pre-upgrade; }
has_status() { addax volume show "$1" -o json | jq -e ".[0].status | $2"; }

eventually() {
    local deadline=$((SECONDS + 300))
    until "$@" >attempt.log 2>&1; do
        [ $SECONDS -lt $deadline ] || fail "timed out waiting for $*: $(cat attempt.log)"
        sleep 1
    done
}

# Replaces the files of running processes, as a package manager does.
install_package() {
    for node in 1 2 3; do install -D -t $node.bin "$1/addax" "$1/addax-engine"; done
}

# write VOLUME TAG MIB: overwrites the start of a volume and of its expected image with numbered lines of 512 bytes.
write() {
    local prefix=$1-$2-
    seq -f "$prefix%0$((511 - ${#prefix})).0f" 0 $(($3 * MIB / 512 - 1)) >part
    dd if=part of="$1.raw" bs=1M conv=notrunc status=none
    nbdcopy --flush part "$(addax -q volume attach "$1" --node node-1 -o json | jq -r '.[0].path')"
    addax -q volume detach "$1" --yes
}

# compare IMAGE OFFSET VOLUME [OPTION...]: compares an export with the expected image, from an offset on.
compare() {
    addax -q volume export "${@:3}" --to export.raw --force
    cmp --ignore-initial "$2" "$1" export.raw
    echo "${*:3} equals $1"
}

# The hosts use the first 8 MiB of a volume, which their write log describes.
host() {
    exec "$new/addax-perf" verify --dir "$work/1" --host-nqn $HOST --log "$1.wlog" --range 8M --qd 2 --no-pin -q -o json \
        --target "$(jq -r '.[0] | "\(.traddr):\(.trsvcid)"' "$1.endpoint")" --nqn "$(jq -r '.[0].nqn' "$1.endpoint")" "${@:2}"
}

# flip NODE VOLUME MIB: flips a bit of the volume's line at that offset in the node's disk file, and remembers the line.
flip() {
    local disk=$1/nodes/node-$1/disks/disk-1 line offset
    line=$(dd if="$2.raw" bs=512 skip=$(($3 * MIB / 512)) count=1 status=none)
    # `standby` has the same lines as `idle`, so there can be two.
    LC_ALL=C grep -aboF "$line" "$disk" | cut -d: -f1 >offsets
    while read -r offset; do
        # This byte is a leading zero of the number.
        printf 1 | dd of="$disk" bs=1 seek=$((offset + 32)) conv=notrunc,fsync status=none
        echo "$disk $offset $line" >>flipped
    done <offsets
}

back_up() {
    addax -q backup create idle --name "$1"
    eventually has_status standby ".restore.restoredBackup == \"$1\""
}

step "create three control nodes of $("$old/addax" --version)"
mount -t tmpfs tmpfs /run
mount -t tmpfs tmpfs /dev/shm
ip link add hub up type bridge
ip address add 192.0.2.1/24 dev hub
install_package "$old"
for node in 1 2 3; do
    ip netns add node-$node
    ip link add port$node up master hub type veth peer name eth0 netns node-$node
    printf 'link set lo up\nlink set eth0 up\naddress add 192.0.2.1%d/24 dev eth0\n' $node | ip -n node-$node -batch -
    if [ $node = 1 ]; then
        on 1 -q up --address 192.0.2.11 --disk-size 512MiB
    else
        on $node -q join "$(addax -q join-token node-$node --control-plane)" --address 192.0.2.1$node --disk-size 512MiB
    fi
done
# This is the command of addax.service.
for node in 1 2 3; do
    on $node -q down
    on $node up --supervise >$node.log 2>&1 &
    eventually on $node status
done
addax control-plane ls

step "create volumes, snapshots and a standby volume"
for volume in $VOLUMES; do
    checksums=$([ "$volume" = plain ] && echo false || echo true)
    addax -q volume create "$volume" --size 24MiB --replicas 3 --frontend nbd --checksums="$checksums"
    for layer in first:24 second:20; do
        write "$volume" "${layer%:*}" "${layer#*:}"
        addax -q snapshot create "$volume" --name "$volume-${layer%:*}"
        cp "$volume.raw" "$volume-${layer%:*}.raw"
    done
    write "$volume" head 16
done
mkdir store
addax -q backup-target create default "vfs://$work/store" --poll-interval 10s
addax -q backup create idle --name old
addax -q volume create standby --from-backup old --standby --replicas 3 --frontend nbd --checksums
node=1
for volume in checked plain; do
    addax -q volume set $volume --frontend nvmf
    addax -q volume attach $volume --node node-$((node++)) --host-nqn $HOST -o json >$volume.endpoint
    (host $volume --phase write --rw write --size 8M >$volume.json)
    host $volume --phase write --mix 50 --rate 20 --time 2h >$volume.json &
    loads[$volume]=$!
    eventually has_status $volume '.robustness == "healthy"'
done
# Only a checksum that the old version has stored can expose this corruption.
flip 3 checked 23

step "find and change a volume that uses a removed feature"
addax -q volume create removed --size 4MiB --replicas 1 --frontend vhost
if pre_upgrade >blocked.log 2>&1; then fail "addax pre-upgrade has accepted the frontend vhost"; fi
grep 'addax volume set removed' blocked.log || fail "addax pre-upgrade has not stated the remedy: $(cat blocked.log)"
addax -q volume set removed --frontend nvmf
eventually pre_upgrade

step "upgrade to $("$new/addax" --version)"
install_package "$new"
addax upgrade --dry-run
addax upgrade
outdated=$(find /proc/[0-9]*/exe -lname '*(deleted)' 2>/dev/null || true)
[ -z "$outdated" ] || fail "processes still run the old version: $outdated"
write idle upgraded 4
back_up upgraded

step "enable the remaining checksums"
addax disk ls -o json | jq -e 'map(.status.format) == ["redundant", "redundant", "redundant"]'
addax volume set plain --checksums
for volume in $VOLUMES standby; do eventually has_status "$volume" .integrity.checksums; done

step "activate the standby volume"
write idle protected 2
back_up protected
addax volume activate standby

step "corrupt the oldest snapshot and the later data of each replica"
for node in 1 2 3; do
    for volume in $VOLUMES; do
        flip $node "$volume" $((10 + node))
        flip $node "$volume" $((19 + node))
    done
done
for volume in $VOLUMES standby; do addax volume verify "$volume"; done
while read -r disk offset line; do
    found=$(dd if="$disk" bs=512 skip=$((offset / 512)) count=1 status=none)
    [ "$found" = "$line" ] || fail "offset $offset of $disk was not repaired: $found"
done <flipped
echo "$(wc -l <flipped) flipped bits were repaired"

step "compare all data"
for volume in checked plain; do
    kill "${loads[$volume]}"
    wait "${loads[$volume]}"
    jq -c '.write | {ios: .total.ios, errors, reconnects, longest_pause_s: ([.pauses[].length_s] | max)}' $volume.json
    jq -e '.write.total.ios > 0 and .write.errors == 0 and .mismatches_total == 0' $volume.json
    (host $volume --phase check >$volume.check.json)
    compare $volume.raw $((8 * MIB)) $volume
done
compare idle.raw 0 idle
compare idle.raw 0 standby
for volume in $VOLUMES; do
    for snapshot in "$volume-first" "$volume-second"; do compare "$snapshot.raw" 0 "$volume" --snapshot "$snapshot"; done
    eventually has_status "$volume" '.robustness == "healthy"'
done

step "the upgrade has passed"
