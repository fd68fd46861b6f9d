#!/bin/sh
# Runs fio on a volume through SPDK's NVMe initiator. It uses SPDK's bdev plugin, because the NVMe plugin can neither
# authenticate nor flush. See README.md.
# shellcheck source=rig.inc.sh
. "$(dirname "$0")/rig.inc.sh"

plugin=${SPDK_DIR:-}/build/fio/spdk_bdev
[ -f "$plugin" ] || fail "cannot find $plugin; set SPDK_DIR to an SPDK tree that was built with its fio plugins"
memory_mib=1024
free_mib=$(awk '/^HugePages_Free/ { pages = $2 } /^Hugepagesize/ { kib = $2 } END { print pages * kib / 1024 }' /proc/meminfo)
[ "$free_mib" -ge $memory_mib ] || fail "the plugin needs $memory_mib MiB of hugepages, but $free_mib MiB are free; reserve more"
grep -q ' hugetlbfs ' /proc/mounts || fail "the plugin needs a mounted hugetlbfs; run: mount -m -t hugetlbfs none /dev/hugepages"
subsystem "${TRANSPORT:=tcp}"

keys='' key_names=''
# add_key PARAMETER FILE
add_key() {
	[ -n "$2" ] || return 0
	# SPDK requires a private file, and would take a final newline as part of the key.
	(umask 077 && tr -d '\n' <"$2" >"$scratch/$1")
	keys="$keys${keys:+,}{\"method\": \"keyring_file_add_key\", \"params\": {\"name\": \"$1\", \"path\": \"$scratch/$1\"}}"
	key_names="$key_names, \"$1\": \"$1\""
}
add_key dhchap_key "${DHCHAP_SECRET_FILE:-}"
add_key dhchap_ctrlr_key "${DHCHAP_CTRL_SECRET_FILE:-}"
case $ADDRESS in *:*) family=ipv6 ;; *) family=ipv4 ;; esac
# Without enable_flush, SPDK completes flushes without sending them.
cat >"$out/spdk.json" <<JSON
{"subsystems": [
  {"subsystem": "keyring", "config": [$keys]},
  {"subsystem": "bdev", "config": [
    {"method": "bdev_set_options", "params": {"bdev_auto_examine": false}},
    {"method": "bdev_nvme_set_options", "params": {"enable_flush": true}},
    {"method": "bdev_nvme_attach_controller", "params": {"name": "nvme0", "trtype": "$TRANSPORT", "adrfam": "$family",
      "traddr": "$ADDRESS", "trsvcid": "$PORT", "subnqn": "$NQN", "hostnqn": "$HOST_NQN"$key_names}}]}]}
JSON

fio_env="LD_PRELOAD='$(realpath "$plugin")'"
measure filename=nvme0n1 spdk_bdev thread=1 spdk_json_conf=spdk.json spdk_mem=$memory_mib env_context=--no-pci
