#!/bin/sh
# Usage: spdk-notices.sh SPDK_DIR OUT
# Copies into OUT the license texts and copyright notices of SPDK and its submodules, which addax-spdk links statically.
set -eu
[ -f "$1/include/spdk/version.h" ] || { echo "SPDK_DIR '$1' is not an SPDK source tree" >&2 && exit 1; }
mkdir -p "$2"
out=$(realpath "$2")
cd "$1"
cp -r --parents --no-preserve=mode LICENSE licenses "$out"
for path in */LICENSE* dpdk/license; do
	[ ! -e "$path" ] || cp -r --parents --no-preserve=mode "$path" "$out"
done
[ -d dpdk/license ] || echo "warning: $1 does not contain DPDK; add its notices before you distribute addax-spdk" >&2
# The license texts of SPDK and DPDK are templates. Only the source files name the copyright holders.
grep -rshoE --include='*.[ch]' 'Copyright.*' include lib module dpdk/lib dpdk/drivers | sort -u >"$out/COPYRIGHT"
