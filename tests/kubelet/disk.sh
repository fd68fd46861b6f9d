#!/bin/bash
# Builds $WORK/disk, the root file system of a guest node: the usual guest system plus containerd, a kubelet, kube-proxy and
# all images, because there is no registry. It also fills $WORK/release, the directory in which the scripts follow the
# installation guide. The Addax images and the chart are those in $ADDAX_RELEASE. Without that variable, the last stages of the
# Containerfile build the images from the binaries under test.
set -euo pipefail
# The image builder leaks mounts, so use a separate mount namespace. Downloads need the host's network (tests/apart.sh).
[ -n "${IS_APART:-}" ] || IS_APART=1 exec nsenter --net="${ADDAX_HOST_NETNS:-/proc/self/ns/net}" unshare --mount "$0"
root=$WORK/root
version=$(sed -n 's/^appVersion: //p' deploy/Chart.yaml)

mkdir "$WORK/release"
ln -s "$PWD/deploy" "$WORK/release"
if [ -n "${ADDAX_RELEASE:-}" ]; then
	[ -f "$ADDAX_RELEASE/SHA256SUMS" ] || { echo "ADDAX_RELEASE: $ADDAX_RELEASE has no SHA256SUMS; run \`make release\`" >&2 && exit 1; }
	ln -s "$(realpath "$ADDAX_RELEASE")"/* "$WORK/release"
	for section in 'Release files' 'From the archive'; do
		env -C "$WORK/release" "$PWD/tests/follow.sh" "$PWD/docs/guide/install.md" "$section"
	done
else
	helm package deploy -d "$WORK/release" >/dev/null
fi

for need in buildah:buildah crun:crun modprobe:kmod mkfs.btrfs:btrfs-progs cryptsetup:cryptsetup-bin nbd-client:nbd-client qemu-img:qemu-utils \
	nft:nftables sysctl:procps curl:curl jq:jq; do
	command -v "${need%:*}" >/dev/null || apt-get install -y -qq --no-install-recommends "${need#*:}" >/dev/null
done
[ -x "$CACHE/kubernetes/bin/kubelet" ] ||
	micromamba create -q -y -p "$CACHE/kubernetes" -c conda-forge kubernetes-node=1.34 kubernetes-server=1.34
(
	cd tests/sidecars
	CGO_ENABLED=0 nice go build -p 2 -mod=readonly -buildvcs=false -trimpath -ldflags '-s -w' -o "$SIDECARS/" tool
	cp -r --no-preserve=mode "$(go list -m -f '{{.Dir}}' github.com/kubernetes-csi/external-snapshotter/client/v8)/config/crd" "$SIDECARS"
)
cp "$CSI_PROGRAMS"/* "$SIDECARS"
is_e2e() { [[ ${ADDAX_KUBELET_RUN:-} = *storage-e2e* ]]; }
if is_e2e; then
	CGO_ENABLED=0 nice go build -C tests/storage-e2e -p 2 -mod=readonly -buildvcs=false -trimpath -ldflags '-s -w' -o "$SIDECARS/" . tool
fi
# Unpack the packages instead of installing them, which would start a daemon.
(cd "$WORK" && apt-get download -qq containerd containernetworking-plugins 2>/dev/null &&
	for package in ./*.deb; do dpkg-deb -x "$package" debian; done)

mkdir "$root"
(cd "$root" && busybox cpio -id <"$INITRD" 2>/dev/null)
release=$(ls "$root/lib/modules")
cp -a "$CACHE"/kernel-*/lib/modules/"$release" "$root/lib/modules"
depmod -b "$root" "$release"
mkdir -p "$root"/{etc/cni/net.d,etc/containerd,opt/cni/bin,var/log}
cp "$WORK"/debian/usr/lib/cni/{ptp,host-local,loopback} "$root/opt/cni/bin"
for program in "$WORK"/debian/usr/{bin/containerd,bin/containerd-shim-runc-v2} "$CACHE"/kubernetes/bin/{kubelet,kube-proxy} \
	$(command -v crun mount umount losetup blockdev nft); do
	cp "$program" "$root/sbin"
	for library in $(ldd "$program" | grep -o '/[^ ]*'); do install -D "$library" "$root$library"; done
done
# Under emulation, crun starts containers much faster than runc.
ln -s crun "$root/sbin/runc"
cp tests/kubelet/node "$root/sbin"

builder=(buildah --root "$WORK/buildah" --runroot "$WORK/buildah-run")
names=()
# image NAME DIR LINES: builds an image from scratch with the contents of DIR.
image() {
	printf 'FROM scratch\nCOPY . /\n%s\n' "$3" >"$WORK/Containerfile"
	"${builder[@]}" build -q --isolation chroot -f "$WORK/Containerfile" -t "$1" "$2" >/dev/null
}
# addax_images TAG BINARY_DIR
addax_images() {
	deploy/images/roots.sh "$2" "$WORK/build-$1/roots"
	for name in addax addax-node; do
		names+=("localhost/$name:$1")
		"${builder[@]}" build -q --isolation chroot --build-context build="$WORK/build-$1" --target $name -t "${names[-1]}" deploy/images >/dev/null
	done
}
[ -n "${ADDAX_RELEASE:-}" ] || addax_images "$version" "$PROGRAMS"
[ -z "${ADDAX_KUBELET_PREVIOUS:-}" ] || addax_images previous "$ADDAX_KUBELET_PREVIOUS"
while read -r name; do
	names+=("$name") program=$(basename "${name%:*}")
	install -D "$SIDECARS/$program" "$WORK/$program/$program"
	image "$name" "$WORK/$program" "ENTRYPOINT [\"/$program\"]"
done < <(grep -o 'registry.k8s.io/sig-storage/.*' deploy/values.yaml)
install -D "$(command -v busybox)" "$WORK/busybox/bin/busybox"
for applet in $(busybox --list | grep -vx busybox); do ln -s busybox "$WORK/busybox/bin/$applet"; done
install -d -m 1777 "$WORK/busybox/tmp"
# Images for the guides and the Kubernetes storage tests.
for name in docker.io/library/busybox:1.37 registry.k8s.io/e2e-test-images/busybox:1.37.0-2; do
	names+=("$name")
	image "$name" "$WORK/busybox" 'CMD ["sh"]'
done
pause=$(grep -o 'registry.k8s.io/pause.*' deploy/values.yaml)
names+=("$pause")
image "$pause" "$WORK/busybox" 'ENTRYPOINT ["/bin/sh", "-c", "trap exit TERM; sleep 1000000 & wait"]'
# The image for perf/fio/kubernetes.sh.
cp -a "$WORK/busybox" "$WORK/fio"
for file in $(command -v fio) $(ldd "$(command -v fio)" | grep -o '/[^ ]*'); do install -D "$file" "$WORK/fio$file"; done
names+=(localhost/fio:test)
image "${names[-1]}" "$WORK/fio" 'CMD ["sh"]'
if is_e2e; then
	# These tests use nginx and glibc-dns-testing only for standard tools and a shell that does not prefer BusyBox applets.
	for tool in dd ls nsenter sh; do
		cp --remove-destination "$(command -v $tool)" "$WORK/busybox/bin"
		for library in $(ldd "$(command -v $tool)" | grep -o '/[^ ]*'); do install -D "$library" "$WORK/busybox$library"; done
	done
	for name in glibc-dns-testing:2.1.1 nginx:1.27.0-2; do
		names+=("registry.k8s.io/e2e-test-images/$name")
		image "${names[-1]}" "$WORK/busybox" 'CMD ["sh"]'
	done
	cp "$SIDECARS/agnhost" "$WORK/busybox"
	names+=(registry.k8s.io/e2e-test-images/agnhost:2.66.1)
	image "${names[-1]}" "$WORK/busybox" $'ENTRYPOINT ["/agnhost"]\nCMD ["pause"]'
fi

# Unpack the images on the host, which is faster than under emulation.
cat >"$WORK/containerd.toml" <<EOF
version = 2
disabled_plugins = ["io.containerd.grpc.v1.cri", "io.containerd.internal.v1.opt"]
EOF
"$WORK/debian/usr/bin/containerd" -c "$WORK/containerd.toml" --root "$root/var/lib/containerd" --state "$WORK/state" \
	-a "$WORK/containerd.sock" 2>"$WORK/containerd.log" &
containerd=$!
trap 'kill $containerd' EXIT
images() { "$WORK/debian/usr/bin/ctr" -a "$WORK/containerd.sock" -n k8s.io images "$@" >/dev/null; }
for name in "${names[@]}"; do
	"${builder[@]}" push -q -D "$name" "oci-archive:$WORK/image.tar:$name"
	images import "$WORK/image.tar"
done
for name in addax addax-node; do
	[ -z "${ADDAX_RELEASE:-}" ] || images import "$WORK/release/$name-$version-image-amd64.tar"
	[ -n "${ADDAX_KUBELET_PREVIOUS:-}" ] || images tag "localhost/$name":{"$version",previous}
done
# With this tag, the cluster controller runs but the agent's image cannot be pulled.
images tag localhost/addax:{"$version",incomplete}
trap - EXIT
kill $containerd && wait $containerd
cat >"$root/etc/containerd/config.toml" <<EOF
version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "$pause"
disable_apparmor = true
stats_collect_period = 600
EOF
mke2fs -q -t ext4 -d "$root" "$WORK/disk" 32G >/dev/null
rm -r "$root"
