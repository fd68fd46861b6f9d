#!/bin/sh
# Runs a command with its own loopback network and temporary directory, so that several local clusters can run concurrently.
# Without permission to create a network namespace, it runs the command directly, and clusters take turns by a lock file.
set -eu

PATH="$PATH:/usr/sbin:/sbin"
unshare --net ip link set lo up 2>/dev/null || exec "$@"
# The name is short because socket paths are limited to 107 bytes.
TMPDIR=$(mktemp -d "${TMPDIR:-/tmp}/a.XXXX")
# Tests return to this namespace to download what they cache.
ADDAX_HOST_NETNS=${ADDAX_HOST_NETNS:-/proc/$$/ns/net}
export TMPDIR ADDAX_HOST_NETNS
# A cluster that tests share is stopped only after their process has exited. That cleanup locks the directory while it runs.
trap 'flock --verbose --wait 120 "$TMPDIR" rm -rf "$TMPDIR" >/dev/null' EXIT
unshare --net sh -c 'ip link set lo up && exec "$@"' - "$@"
