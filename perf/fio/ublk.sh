#!/bin/sh
# Runs fio on the ublk device of a volume. Requires root and Linux 6.5. See README.md.
# shellcheck source=rig.inc.sh
. "$(dirname "$0")/rig.inc.sh"

[ -e /dev/ublk-control ] || modprobe ublk_drv
volume ublk
measure "filename=$(endpoint path)"
