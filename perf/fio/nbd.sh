#!/bin/sh
# Runs fio's NBD client against an engine's export. Requires no kernel support and no privileges. See README.md.
# shellcheck source=rig.inc.sh
. "$(dirname "$0")/rig.inc.sh"

if [ -z "${URI:-}" ]; then
	engine
	rpc addax_nbd_add_export "{\"address\":\"$scratch/nbd\",\"bdev_name\":\"$BDEV\"}"
	at_end "(rpc addax_nbd_remove_export '{\"address\":\"$scratch/nbd\"}')"
	URI="nbd+unix:///?socket=$scratch/nbd"
fi
measure "uri=$URI" nbd
