# shellcheck shell=bash
# shellcheck disable=SC2154  # run.sh sets $root and $work.
. "$root/tests/guides/storage.sh"
# This script replaces the binaries by another build of the same version. tests/support/scripts/upgrade.sh and
# tests/interop/kubelet/flow.sh test upgrades from the previous release, and the section for Kubernetes.
binaries=$(dirname "$(command -v addax)")
install -t bin "$binaries"/addax{,-engine}
hash -r
cat >bin/apt <<EOF
#!/bin/sh -e
for binary in addax addax-engine; do
	{ cat "$binaries/\$binary" && echo; } >"$work/package"
	chmod +x "$work/package"
	mv "$work/package" "$work/bin/\$binary"
done
EOF
chmod +x bin/apt
cluster --disk-size 256MiB
addax -q volume create data --size 64MiB
mount_with_data data

follow 'Plain hosts'
follow '4. Check the result'
[ -z "$(addax upgrade --dry-run -o json | jq '.[]')" ]
eventually is_healthy data
has_data data
