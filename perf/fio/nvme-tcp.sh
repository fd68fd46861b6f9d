#!/bin/sh
# Runs fio on a volume through the kernel's NVMe/TCP driver. Requires root. See README.md.
transport=tcp
# shellcheck source=nvme.inc.sh
. "$(dirname "$0")/nvme.inc.sh"
