#!/bin/bash
# Usage: notices.sh ARCH OUT
# Writes into OUT the license notices of the code that the static binaries for ARCH contain: crates, the Rust standard
# library, glibc and OpenSSL. The web UI has its own notices. OUT also lists the versions of all of them, in the formats
# of Cargo, npm and dpkg, from which scanners derive a software bill of materials.
set -euo pipefail
architecture=$1 out=$(realpath -m "$2")
cd "$(dirname "$0")/../.."
case $architecture in
amd64) triple=x86_64-unknown-linux-gnu ;;
arm64) triple=aarch64-unknown-linux-gnu ;;
*) echo "architecture '$architecture' is not supported; use amd64 or arm64" >&2 && exit 1 ;;
esac
mkdir -p "$out/lib/dpkg"

# Each line is "NAME VERSION". Tests, build scripts and procedural macros contribute no crates to the binaries.
crates=$(${CARGO:-cargo} tree --locked --target "$triple" --edges normal,no-proc-macro --prefix none \
	--package addax --package addax-engine --package addax-perf | awk 'NF { print $1, substr($2, 2) }' | sort -u)
crates=$crates awk -F '"' -v RS= -v ORS='\n\n' 'NR == 1 || index("\n" ENVIRON["crates"] "\n", "\n" $2 " " $4 "\n")' \
	Cargo.lock >"$out/Cargo.lock"
${CARGO:-cargo} metadata --locked --format-version 1 --filter-platform "$triple" |
	jq -r --arg crates "$crates" '.packages[] | select(.source and ("\(.name) \(.version)" | IN($crates | split("\n")[]))) |
		["\(.name)-\(.version)", .manifest_path, "License: \(.license); authors: \(.authors | join(", ")); source: \(.repository)"] | @tsv' |
	while IFS=$'\t' read -r crate manifest summary; do
		# Some crates are published without their license text.
		mkdir -p "$out/crates/$crate"
		echo "$summary" >"$out/crates/$crate/SUMMARY"
		(cd "$(dirname "$manifest")" && find . -maxdepth 4 -type f -iregex '.*/\(licen[cs]e\|copying\|copyright\|notice\|unlicense\)[^/]*' \
			! -name '*.rs' -exec cp --parents --no-preserve=mode -t "$out/crates/$crate" {} +)
	done
install -D -m 644 "$(rustc --print sysroot)/share/doc/rust/COPYRIGHT-library.html" "$out/rust/COPYRIGHT-library.html"

install -m 644 control/ui/package-lock.json "$out"

dpkg-query -s "libc6-dev:$architecture" "libssl-dev:$architecture" >"$out/lib/dpkg/status"
install -D -m 644 /usr/share/doc/libc6-dev/copyright "$out/glibc/copyright"
install -m 644 /usr/share/common-licenses/LGPL-2.1 "$out/glibc"
install -D -m 644 /usr/share/doc/libssl-dev/copyright "$out/openssl/copyright"
