#!/bin/sh
# Runs fio on a ublk device of a local engine. Requires root and Linux 6.5. See README.md.
# shellcheck source=rig.inc.sh
. "$(dirname "$0")/rig.inc.sh"

[ -e /dev/ublk-control ] || modprobe ublk_drv
engine
rpc addax_ublk_attach_disk "{\"bdev_name\":\"$BDEV\",\"num_queues\":${QUEUES:-4}}"
at_end "(rpc addax_ublk_detach_disk '{\"uuid\":\"$(told uuid)\"}')"
measure "filename=$(told ublk_device)"
