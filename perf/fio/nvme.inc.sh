# Runs fio on the kernel's NVMe over Fabrics driver for $transport.
# shellcheck shell=sh
# shellcheck source=rig.inc.sh
. "$(dirname "$0")/rig.inc.sh"

need fio nvme
[ -d "/sys/module/nvme_${transport:?}" ] || modprobe "nvme-$transport"
subsystem "$transport"

find_device() {
	for block in /sys/block/nvme*n*; do
		device=/dev/$(basename "$block")
		[ -b "$device" ] && [ "$(cat "$block/device/subsysnqn")" = "$NQN" ] && return
	done
	return 1
}

! find_device 2>/dev/null || fail "$NQN is connected already, as $device, and may be in use"
set -- -t "$transport" -a "$ADDRESS" -s "$PORT" -n "$NQN" -q "$HOST_NQN" --nr-io-queues "${QUEUES:-4}"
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
