#!/bin/sh
# Runs a command with a loopback network and a folder for temporary files of its own, so that several local clusters can run side by
# side. Nothing can be downloaded in there. Where namespaces are not allowed it runs as it is, and clusters take turns.
set -eu

PATH="$PATH:/usr/sbin:/sbin"
unshare --net ip link set lo up 2>/dev/null || exec "$@"
# A short name: the paths of sockets are limited.
TMPDIR=$(mktemp -d "${TMPDIR:-/tmp}/a.XXXX")
export TMPDIR
trap 'rm -rf "$TMPDIR"' EXIT
unshare --net sh -c 'ip link set lo up && exec "$@"' - "$@"
