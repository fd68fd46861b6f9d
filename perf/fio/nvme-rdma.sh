#!/bin/sh
# Runs fio on a volume through the kernel's NVMe/RDMA driver. Requires root. See README.md.
transport=rdma
# shellcheck source=nvme.inc.sh
. "$(dirname "$0")/nvme.inc.sh"
