#!/bin/bash
# Usage: images.sh ROOT [GO_BUILD_OPTIONS]
# Obtains the programs and builds the images that both guest nodes and native nodes need. There is no registry, so the script
# unpacks all images into containerd's directory in ROOT, the root directory of a node. It also fills these directories:
#
#   $WORK/release      The directory in which the scripts follow the installation guide.
#   $SIDECARS          The binaries of tests/interop/sidecars, the snapshot CRDs, and the files in $CSI_PROGRAMS if that is set.
#   $CACHE/kubernetes  The Kubernetes binaries and CoreDNS of conda-forge.
#   $CACHE/containerd  Debian's containerd, runc and CNI plugins.
#
# The Addax images and the chart are those in $ADDAX_RELEASE. Without that variable, the last stages of the Containerfile build
# the images from the binaries in $PROGRAMS. $STORAGE_SUITE adds the Kubernetes storage tests and their images.
set -euo pipefail
# The image builder leaks mounts, so use a separate mount namespace. Downloads need the host's network (tests/support/scripts/apart.sh).
[ -n "${IS_APART:-}" ] || IS_APART=1 exec nsenter --net="${ADDAX_HOST_NETNS:-/proc/self/ns/net}" unshare --mount "$0" "$@"
root=$1
work=$WORK/build
version=$(sed -n 's/^appVersion: //p' deploy/Chart.yaml)

mkdir "$WORK/release"
ln -s "$PWD/deploy" "$WORK/release"
if [ -n "${ADDAX_RELEASE:-}" ]; then
	[ -f "$ADDAX_RELEASE/SHA256SUMS" ] || { echo "ADDAX_RELEASE: $ADDAX_RELEASE has no SHA256SUMS; run \`make release\`" >&2 && exit 1; }
	ln -s "$(realpath "$ADDAX_RELEASE")"/* "$WORK/release"
	follow=(env -C "$WORK/release" "$PWD/tests/support/scripts/follow.sh")
	"${follow[@]}" "$PWD/docs/reference/installation.md" 'Release files'
	"${follow[@]}" "$PWD/docs/start/laptop.md" 'From the archive'
	"${follow[@]}" "$PWD/docs/start/kubernetes.md" '3. Install the command-line tool'
else
	helm package deploy -d "$WORK/release" >/dev/null
fi

# Other clusters may be filling the same cache.
mkdir -p "$CACHE/node-images" "$work"
exec {lock}>"$CACHE/kubelet.lock"
flock "$lock"
for need in buildah:buildah crun:crun modprobe:kmod mkfs.btrfs:btrfs-progs cryptsetup:cryptsetup-bin nbd-client:nbd-client qemu-img:qemu-utils \
	nft:nftables sysctl:procps curl:curl jq:jq dropbear:dropbear-bin ssh-keygen:openssh-client; do
	command -v "${need%:*}" >/dev/null || apt-get install -y -qq --no-install-recommends "${need#*:}" >/dev/null
done
[ -x "$CACHE/kubernetes/bin/kubelet" ] ||
	micromamba create -q -y -p "$CACHE/kubernetes" -c conda-forge kubernetes-node=1.34 kubernetes-server=1.34
[ -x "$CACHE/kubernetes/bin/coredns" ] || micromamba install -q -y -p "$CACHE/kubernetes" -c conda-forge coredns
if [ ! -d "$CACHE/containerd" ]; then
	# Unpack the packages instead of installing them, which would start a daemon.
	env -C "$work" apt-get download -qq -o APT::Sandbox::User=root containerd containernetworking-plugins runc
	for package in "$work"/*.deb; do dpkg-deb -x "$package" "$CACHE/containerd.new"; done
	mv "$CACHE"/containerd{.new,}
fi
(
	cd tests/interop/sidecars
	packages=(./storage-e2e tool)
	[ -n "${STORAGE_SUITE:-}" ] || mapfile -t packages < <(grep -o 'github.com/kubernetes-csi/.*/cmd/.*' go.mod)
	GOGC=400 CGO_ENABLED=0 nice go build -p 2 -mod=readonly -buildvcs=false -trimpath -ldflags '-s -w' "${@:2}" -o "$SIDECARS/" "${packages[@]}"
	cp -ru --no-preserve=mode "$(go list -m -f '{{.Dir}}' github.com/kubernetes-csi/external-snapshotter/client/v8)/config/crd" "$SIDECARS"
)
[ -z "${CSI_PROGRAMS:-}" ] || cp -u "$CSI_PROGRAMS"/*snapshot*metadata* "$SIDECARS"

builder=(buildah --root "$work/buildah" --runroot "$work/buildah-run")
pause=$(grep -o 'registry.k8s.io/pause.*' deploy/values.yaml)
images() { "$CACHE/containerd/usr/bin/ctr" -a "$work/containerd.sock" -n k8s.io images "$@" >/dev/null; }
# build NAME OPTIONS: builds an image, and imports it into containerd.
build() {
	"${builder[@]}" build -q --isolation chroot -t "$@" >/dev/null
	"${builder[@]}" push -q -D "$1" "oci-archive:$work/image.tar:$1"
	images import "$work/image.tar"
}
# image NAME DIR LINES: builds an image from scratch with the contents of DIR.
image() {
	printf 'FROM scratch\nCOPY . /\n%s\n' "$3" >"$work/Containerfile"
	build "$1" -f "$work/Containerfile" "$2"
}

third_party_images() {
	while read -r name; do
		program=$(basename "${name%:*}")
		[[ $program != csi-snapshot-metadata || -n ${CSI_PROGRAMS:-} ]] || continue
		install -D "$SIDECARS/$program" "$work/$program/$program"
		image "$name" "$work/$program" "ENTRYPOINT [\"/$program\"]"
	done < <(grep -o 'registry.k8s.io/sig-storage/.*' deploy/values.yaml)
	install -D "$(command -v busybox)" "$work/busybox/bin/busybox"
	for applet in $(busybox --list | grep -vx busybox); do ln -s busybox "$work/busybox/bin/$applet"; done
	install -d -m 1777 "$work/busybox/tmp"
	# Images for the guides and the Kubernetes storage tests.
	for name in docker.io/library/busybox:1.37 registry.k8s.io/e2e-test-images/busybox:1.37.0-2; do
		image "$name" "$work/busybox" 'CMD ["sh"]'
	done
	image "$pause" "$work/busybox" 'ENTRYPOINT ["/bin/sh", "-c", "trap exit TERM; sleep 1000000 & wait"]'
	# The image for perf/fio/kubernetes.sh.
	cp -a "$work/busybox" "$work/fio"
	for file in $(command -v fio) $(ldd "$(command -v fio)" | grep -o '/[^ ]*'); do install -D "$file" "$work/fio$file"; done
	image localhost/fio:test "$work/fio" 'CMD ["sh"]'
	if [ -n "${STORAGE_SUITE:-}" ]; then
		# These tests use nginx and glibc-dns-testing only for standard tools and a shell that does not prefer BusyBox applets.
		for tool in dd ls nsenter sh; do
			cp --remove-destination "$(command -v $tool)" "$work/busybox/bin"
			for library in $(ldd "$(command -v $tool)" | grep -o '/[^ ]*'); do install -D "$library" "$work/busybox$library"; done
		done
		for name in glibc-dns-testing:2.1.1 nginx:1.27.0-2; do
			image "registry.k8s.io/e2e-test-images/$name" "$work/busybox" 'CMD ["sh"]'
		done
		cp "$SIDECARS/agnhost" "$work/busybox"
		image registry.k8s.io/e2e-test-images/agnhost:2.66.1 "$work/busybox" $'ENTRYPOINT ["/agnhost"]\nCMD ["pause"]'
	fi
}

# from_binaries TAG BINARY_DIR
from_binaries() {
	deploy/images/roots.sh "$2" "$work/build-$1/roots"
	for name in addax addax-node; do build "localhost/$name:$1" --build-context build="$work/build-$1" --target $name deploy/images; done
}

addax_images() {
	[ -n "${ADDAX_RELEASE:-}" ] || from_binaries "$version" "$PROGRAMS"
	[ -z "${ADDAX_KUBELET_PREVIOUS:-}" ] || from_binaries previous "$ADDAX_KUBELET_PREVIOUS"
	for name in addax addax-node; do
		[ -z "${ADDAX_RELEASE:-}" ] || images import "$WORK/release/$name-$version-image-amd64.tar"
		[ -n "${ADDAX_KUBELET_PREVIOUS:-}" ] || images tag "localhost/$name":{"$version",previous}
	done
	# With this tag, the cluster controller runs but the agent's image cannot be pulled.
	images tag localhost/addax:{"$version",incomplete}
}

# add_images FUNCTION INPUT_FILES: sets `entry` to a directory of containerd that has the images of the previous entry and those of
# the function. It is cached under a checksum of the inputs.
add_images() {
	local previous=$entry key containerd
	key=$({
		echo "$previous $1 $version ${STORAGE_SUITE:-} ${CSI_PROGRAMS:-} ${ADDAX_KUBELET_PREVIOUS:-}"
		find -L "$0" "${@:2}" -type f -exec cksum {} + 2>/dev/null | cut -d' ' -f1 | sort || true
	} | sha256sum | cut -c-16)
	entry=$CACHE/node-images/$key
	if [ ! -d "$entry" ]; then
		rm -rf "$entry.new"
		[ -z "$previous" ] || cp -a --reflink=auto "$previous" "$entry.new"
		"$CACHE/containerd/usr/bin/containerd" -c "$work/containerd.toml" --root "$entry.new" --state "$work/state" \
			-a "$work/containerd.sock" 2>"$work/containerd.log" &
		containerd=$!
		# shellcheck disable=SC2064  # The variable is local.
		trap "kill $containerd" EXIT
		"$1"
		trap - EXIT
		kill $containerd && wait $containerd
		mv "$entry.new" "$entry"
	fi
	touch "$entry"
}

cat >"$work/containerd.toml" <<EOF
version = 2
disabled_plugins = ["io.containerd.grpc.v1.cri", "io.containerd.internal.v1.opt"]
EOF
entry=
add_images third_party_images "$SIDECARS" deploy/values.yaml
add_images addax_images deploy/images "$PROGRAMS"/{addax,addax-engine,ui} ${ADDAX_RELEASE:+"$ADDAX_RELEASE/SHA256SUMS"} \
	${ADDAX_KUBELET_PREVIOUS:+"$ADDAX_KUBELET_PREVIOUS"/addax{,-engine}}
# Keep the six most recently used entries.
find "$CACHE/node-images" -mindepth 1 -maxdepth 1 -printf '%T@ %p\0' | sort -zrn | cut -zd' ' -f2- | tail -zn +7 | xargs -0 rm -rf

mkdir -p "$root"/{etc/containerd,var/lib}
cp -a --reflink=auto "$entry" "$root/var/lib/containerd"
cat >"$root/etc/containerd/config.toml" <<EOF
version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "$pause"
disable_apparmor = true
stats_collect_period = 600
EOF
rm -r "$work"
