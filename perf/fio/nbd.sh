#!/bin/sh
# Runs fio's NBD client against a volume. Requires no kernel support and no privileges. See README.md.
# shellcheck source=rig.inc.sh
. "$(dirname "$0")/rig.inc.sh"

[ -n "${URI:-}" ] || volume nbd
measure "uri=${URI:-$(endpoint path)}" nbd
