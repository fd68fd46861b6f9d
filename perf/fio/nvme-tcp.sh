#!/bin/sh
# Runs fio on the kernel's NVMe/TCP driver, connected to NQN at ADDRESS and PORT, or by default to a local engine.
# Requires root. See README.md.
# shellcheck source=rig.inc.sh
. "$(dirname "$0")/rig.inc.sh"

need nvme
[ -d /sys/module/nvme_tcp ] || modprobe nvme-tcp
: "${ADDRESS:=127.0.0.1}" "${PORT:=4420}"
if [ -z "${NQN:-}" ]; then
	engine
	NQN=nqn.2026-11.io.addax:bench:$$
	rpc nvmf_get_transports '{}'
	[ -n "$(told trtype)" ] || rpc nvmf_create_transport '{"trtype":"TCP"}'
	rpc nvmf_create_subsystem "{\"nqn\":\"$NQN\",\"allow_any_host\":true}"
	at_end "(rpc nvmf_delete_subsystem '{\"nqn\":\"$NQN\"}')"
	rpc nvmf_subsystem_add_ns "{\"nqn\":\"$NQN\",\"namespace\":{\"bdev_name\":\"$BDEV\"}}"
	rpc nvmf_subsystem_add_listener \
		"{\"nqn\":\"$NQN\",\"listen_address\":{\"trtype\":\"TCP\",\"adrfam\":\"IPv4\",\"traddr\":\"$ADDRESS\",\"trsvcid\":\"$PORT\"}}"
fi

find_device() {
	for block in /sys/block/nvme*n*; do
		device=/dev/$(basename "$block")
		[ -b "$device" ] && [ "$(cat "$block/device/subsysnqn")" = "$NQN" ] && return
	done
	return 1
}

! find_device 2>/dev/null || fail "$NQN is connected already, as $device, and may be in use"
set -- -t tcp -a "$ADDRESS" -s "$PORT" -n "$NQN" --nr-io-queues "${QUEUES:-4}"
[ -z "${HOST_NQN:-}" ] || set -- "$@" -q "$HOST_NQN"
if [ -n "${DHCHAP_SECRET_FILE:-}" ]; then
	key=$(cat "$DHCHAP_SECRET_FILE") || fail "cannot read DHCHAP_SECRET_FILE"
	set -- "$@" --dhchap-secret "$key"
fi
if [ -n "${DHCHAP_CTRL_SECRET_FILE:-}" ]; then
	key=$(cat "$DHCHAP_CTRL_SECRET_FILE") || fail "cannot read DHCHAP_CTRL_SECRET_FILE"
	set -- "$@" --dhchap-ctrl-secret "$key"
fi
# shellcheck disable=SC2086  # a list of words
nvme connect "$@" ${CONNECT:-} >&2 || fail "cannot connect to $NQN; a host that has keys needs DHCHAP_SECRET_FILE"
at_end "nvme disconnect -n '$NQN' >&2"
# Linux makes a controller's keys readable by all users.
[ -z "${DHCHAP_SECRET_FILE:-}" ] || chmod go= /sys/class/nvme/*/dhchap_*secret
await find_device
measure "filename=$device"
