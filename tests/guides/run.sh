#!/bin/bash
# Usage: run.sh PAGE... | local | kubernetes | --check
# Runs the commands of pages of the documentation, such as tasks/replace-a-disk, as root and with the Addax binaries on the PATH.
# The name of an environment selects all of its pages. With --check, the script only verifies that every page has a test.
#
# Each page has a script with the same file name in a subdirectory. It provides the prerequisites of the page, calls `follow`,
# and checks the outcome. The subdirectory selects its environment:
#
#   local/       Private network, mount and process namespaces, and an empty working directory. `cluster` starts three nodes.
#   kubernetes/  The cluster of tests/interop/kubelet/cluster.sh with the chart, and the functions of common.sh. The script
#                leaves the cluster as it found it.
set -Eeuo pipefail
self=$(realpath "$0")
root=${self%/tests/guides/*}

# follow [HEADING]: runs the `sh` blocks of the page, or of one section.
follow_page() { "$root/tests/support/scripts/follow.sh" "$root/docs/$page.md" "$@"; }

# Starts an S3 server with the bucket `backups` on an address, and exports its credentials and $S3_ENDPOINT.
start_s3() {
	export AWS_ACCESS_KEY_ID=addax-test AWS_SECRET_ACCESS_KEY=addax-test-password S3_ENDPOINT=http://${1:-127.0.0.1}:9000
	local directory
	directory=$(mktemp -d -p "$work")
	env -C "$directory" HOME="$directory" MINIO_ROOT_USER=$AWS_ACCESS_KEY_ID MINIO_ROOT_PASSWORD=$AWS_SECRET_ACCESS_KEY MINIO_BROWSER=off \
		MINIO_UPDATE=off MINIO_CI_CD=on minio server data --quiet --address "${S3_ENDPOINT#http://}" </dev/null &>"$directory.log" &
	s3_server=$!
	eventually s3 PUT backups
}
# s3 METHOD PATH [CURL_OPTIONS]
s3() {
	curl -fs --noproxy '*' --max-time 60 -H 'x-amz-content-sha256: UNSIGNED-PAYLOAD' --aws-sigv4 aws:amz:us-east-1:s3 \
		--user "$AWS_ACCESS_KEY_ID:$AWS_SECRET_ACCESS_KEY" -X "$1" "${@:3}" "$S3_ENDPOINT/$2"
}

set_up_local() {
	fail() { echo "FAILED: $page: $*" >&2 && exit 1; }
	trap 'fail "line $LINENO: $BASH_COMMAND"' ERR
	eventually() {
		local deadline=$((SECONDS + 180))
		until "$@"; do
			((SECONDS < deadline)) || fail "this did not succeed within 180 s: $*"
			sleep 0.5
		done
	}
	cluster() { addax -q up --nodes 3 "$@" >/dev/null; }

	PATH=$work/bin:$PATH:/usr/sbin:/sbin
	export HOME=$work ADDAX_DIR=$work/.local/state/addax no_proxy='*' NO_PROXY='*'
	unset ADDAX_KUBECONFIG KUBECONFIG
	ip link set lo up
	mkdir -p /var/lib/addax-connect "$work/bin"
	# Without the machine's modules, volumes are mounted through the userspace initiator on every kernel.
	for directory in /mnt /run /dev/shm /var/lib/addax-connect /sys/module; do mount -t tmpfs tmpfs "$directory"; done
	ln -s /bin/false "$work/bin/modprobe"
	printf '#!/bin/sh\nexec env "$@"\n' >"$work/bin/sudo"
	chmod +x "$work/bin/sudo"
	trap tear_down_local EXIT
}
# The last process of a mount namespace unmounts its file systems. If that were a FUSE server, it would wait for itself.
tear_down_local() {
	set +e
	trap - ERR
	for volume in $(timeout 60 addax mounts -o json 2>/dev/null | jq -r '.[].volume'); do timeout 60 addax -q unmount "$volume" --force; done
}

if [ "${1:-}" = --inside ]; then
	environment=$2
	page=$3
	work=$4
	if [ "$environment" = local ]; then
		set_up_local
	else
		cd "$root"
		# shellcheck source=tests/interop/kubelet/common.sh
		. tests/interop/kubelet/common.sh
		trap 'status=$?; [ -z "${s3_server:-}" ] || kill "$s3_server"; [ $status = 0 ] || report' EXIT
		# The pages run in the directory of the release files.
		ln -s "$WORK"/release/* "$work"
	fi
	follow() { follow_page "$@"; }
	cd "$work"
	# shellcheck disable=SC1090  # one script for each page
	. "$root/tests/guides/$environment/${page##*/}.sh"
	exit
fi

mapfile -t pages < <(cd "$root/docs" && grep -rlx '```sh' start tasks recovery | sed 's/\.md$//' | sort)
case ${1:-} in
'') sed -n '2,/^set /s/^# \?//p' "$self" >&2 && exit 2 ;;
--check)
	for page in "${pages[@]}"; do
		compgen -G "$root/tests/guides/*/${page##*/}.sh" >/dev/null || grep -rqF "docs/$page.md" "$root/tests/interop/kubelet" ||
			{ echo "error: no test runs the commands of docs/$page.md; add a script to tests/guides" >&2 && exit 1; }
	done
	exit
	;;
local | kubernetes)
	environment=$1
	set --
	for page in "${pages[@]}"; do [ ! -f "$root/tests/guides/$environment/${page##*/}.sh" ] || set -- "$@" "$page"; done
	;;
esac
for page; do
	echo "=== $page"
	# The name is short because socket paths are limited to 107 bytes.
	work=$(mktemp -d "${TMPDIR:-/tmp}/g.XXX")
	trap 'rm -rf --one-file-system "$work"' EXIT
	if [ -f "$root/tests/guides/local/${page##*/}.sh" ]; then
		unshare --net --pid --mount-proc --kill-child "$self" --inside local "$page" "$work"
	else
		"$self" --inside kubernetes "$page" "$work"
	fi
	rm -rf --one-file-system "$work"
	echo "=== $page has passed"
done
