#!/bin/sh
# Checks what a build and the fast tests need, so that the build does not fail after many minutes. With --demo, it checks
# only what the demo needs.
# The script changes nothing. It prints the commands that provide whatever is missing.
set -u
cd "$(dirname "$0")/../../.." || exit

status=0
problem() {
	printf 'error: %s\n' "$1" >&2
	[ $# = 1 ] || printf '    %s\n' "$2" >&2
	status=1
}
# Whether version $1 is at least $2.
at_least() {
	printf '%s\n' "$2" "$1" | sort -C -V
}

[ "$(uname -s)" = Linux ] || problem "Addax needs Linux, but this machine runs $(uname -s). Use a virtual machine."

rust=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
# shellcheck disable=SC2086  # CARGO may contain arguments
if ! at_least "$(${CARGO:-cargo} --version 2>/dev/null | cut -d ' ' -f 2)" "$rust"; then
	install="curl --proto '=https' -sSf https://sh.rustup.rs | sh"
	! command -v rustup >/dev/null || install="rustup toolchain install $rust && rustup override set $rust"
	problem "Rust $rust or later is missing. To install it, run:" "$install"
fi

missing='' debian='' fedora=''
lacks() {
	missing="${missing:+$missing, }$1"
	debian="$debian $2"
	fedora="$fedora $3"
}
# shellcheck disable=SC2086  # CC may contain arguments
echo '#include <stdlib.h>' | ${CC:-cc} -E - >/dev/null 2>&1 || lacks 'a C compiler' 'gcc libc6-dev' gcc
[ -n "${OPENSSL_DIR:-}${OPENSSL_LIB_DIR:-}" ] || pkg-config --atleast-version 3 openssl 2>/dev/null ||
	lacks 'the OpenSSL 3 headers with pkg-config' 'libssl-dev pkg-config' 'openssl-devel pkgconf-pkg-config'
# The etcd-client crate compiles its protocol definitions, which import the standard ones. The demo omits that crate.
[ "${1:-}" = --demo ] ||
	"${PROTOC:-protoc}" ${PROTOC_INCLUDE:+-I"$PROTOC_INCLUDE"} -o /dev/null google/protobuf/descriptor.proto 2>/dev/null ||
	lacks 'protoc with its standard definitions' 'protobuf-compiler libprotobuf-dev' 'protobuf-compiler protobuf-devel'
if [ -n "$missing" ] && command -v dnf >/dev/null; then
	problem "the build needs $missing. Run:" "sudo dnf install$fedora"
elif [ -n "$missing" ]; then
	problem "the build needs $missing. On Debian or Ubuntu, run:" "sudo apt-get install$debian"
fi
exit $status
