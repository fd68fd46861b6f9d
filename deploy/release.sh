#!/bin/bash
# Usage: release.sh [--packages]
# Builds all files of a release into target/dist, which docs/reference/installation.md lists. The directory exists only after a
# complete build. With --packages, the script only prints the Debian packages that it needs.
#
# One static build for each architecture serves the package, the archive and the images. The images take their tools
# from this Debian machine, so they are built only for its architecture.
#
# ARCHES    Architectures to build. The default is `amd64 arm64` on amd64, and `arm64` on arm64.
# REGISTRY  Prefix of the images' names. The default is `localhost`.
# SPDK_DIR  A built SPDK tree. If set, the release also contains the package and the image addax-spdk.
set -euo pipefail
umask 022
cd "$(dirname "$0")/.."

fail() { echo "error: $*" >&2 && exit 1; }
step() { printf '\n==> [%d:%02d] %s\n' $((SECONDS / 60)) $((SECONDS % 60)) "$*"; }
# `make release SECONDS=...` must not set the clock of the progress messages.
SECONDS=0

command -v dpkg >/dev/null || fail "a release is built on Debian, and this machine has no dpkg"
native=$(dpkg --print-architecture)
declare -A cpus=([amd64]=x86_64 [arm64]=aarch64)
read -ra arches <<<"${ARCHES:-$([ "$native" = arm64 ] || echo -n 'amd64 ')arm64}"
packages=(binutils buildah ca-certificates dpkg-dev gcc git jq libprotobuf-dev make pkg-config protobuf-compiler)
for arch in "${arches[@]}"; do
	packages+=("libc6-dev:$arch" "libssl-dev:$arch")
	case $native:$arch in
	amd64:amd64 | arm64:arm64) read -ra more <<<"$(sed -n 's/^ARG TOOLS="\(.*\)"/\1/p' deploy/images/Containerfile)" ;;
	amd64:arm64) more=(gcc-aarch64-linux-gnu qemu-user-static) ;;
	*) fail "ARCHES contains '$arch', which this $native machine cannot build; amd64 builds amd64 and arm64, and arm64 builds arm64" ;;
	esac
	packages+=("${more[@]}")
done
case "$*" in
'') ;;
--packages) echo "${packages[*]}" && exit ;;
*) echo "usage: $0 [--packages]" >&2 && exit 2 ;;
esac

check_prerequisites() {
	local missing=() problems=()
	for package in "${packages[@]}"; do
		[[ $(dpkg-query -W -f '${Status}' "$package" 2>/dev/null) == *'ok installed'* ]] || missing+=("$package")
	done
	for arch in "${arches[@]}"; do
		[[ $arch == "$native" || $(dpkg --print-foreign-architectures) == *$arch* ]] ||
			problems+=("dpkg --add-architecture $arch && apt-get update")
		[ -d "$(rustc --print target-libdir --target "${cpus[$arch]}-unknown-linux-gnu" 2>/dev/null)" ] ||
			problems+=("rustup target add ${cpus[$arch]}-unknown-linux-gnu")
	done
	[ ${#missing[@]} = 0 ] || problems+=("apt-get install --no-install-recommends ${missing[*]}")
	command -v helm >/dev/null || problems+=("install Helm (kubernetes-helm on conda-forge), and add it to PATH")
	command -v syft >/dev/null || problems+=("install Syft (syft on conda-forge), and add it to PATH")
	[ ${#problems[@]} = 0 ] || fail "prerequisites of the release are missing. To install them:$(printf '\n  %s' "${problems[@]}")"
}

check_versions() {
	for field in version appVersion; do
		found=$(sed -n "s/^$field: //p" deploy/Chart.yaml)
		[ "$found" = "$version" ] || fail "$field in deploy/Chart.yaml is '$found'; it must be $version, as in Cargo.toml"
	done
	for tag in $(git tag --points-at HEAD 'v[0-9]*'); do
		[ "$tag" = "v$version" ] || fail "this commit has the tag $tag; it must be v$version, as in Cargo.toml"
	done
	[ -z "$(git status --porcelain)" ] || echo "warning: the release will contain changes that are not committed" >&2
}

# bill SOURCE NAME: writes the software bill of materials of a directory or an image, from the lists of notices.sh and roots.sh.
bill() {
	SYFT_CHECK_FOR_APP_UPDATE=false SYFT_FILE_METADATA_SELECTION=none syft scan --quiet "$1" --source-name "$2" --source-version "$version" \
		--override-default-catalogers dpkg-db-cataloger,rust-cargo-lock-cataloger,javascript-lock-cataloger \
		--output "spdx-json=$dist/$2.spdx.json"
}

# The archive is the package's /usr directory, and the files of deploy/ that the guides use.
build_archive() {
	local name=addax-$version-linux-$1
	dpkg-deb --extract "$dist/addax_${version}_$1.deb" "$work/package-$1"
	mv "$work/package-$1/usr" "$work/$name"
	mkdir "$work/$name/deploy"
	cp -r --no-preserve=mode deploy/{crds,examples,systemd,manifests.yaml,namespace.yaml} "$work/$name/deploy"
	install -m 644 LICENSE "$work/$name"
	tar -C "$work" --sort=name --mtime="@$timestamp" --owner=0 --group=0 --numeric-owner -c "$name" | gzip -n >"$dist/$name.tar.gz"
	# The package records of glibc and OpenSSL belong to this Debian release.
	install -D /etc/os-release "$work/$name/etc/os-release"
	bill "dir:$work/$name" "$name"
}

build_images() {
	local programs=$work/$native registry=${REGISTRY:-localhost} images=(addax addax-node)
	if [ -n "${SPDK_DIR:-}" ]; then
		make spdk PROFILE=release
		ln -s "$target/release/addax-spdk" "$programs"
		SOURCE_DATE_EPOCH=$timestamp deploy/debian/package-spdk.sh "$programs" "$dist" "$SPDK_DIR"
	fi
	deploy/images/roots.sh "$programs" "$work/images/roots" ${SPDK_DIR:+"$SPDK_DIR"}
	make images BUILDER=buildah REGISTRY="$registry" BUILDER_ARGS="--timestamp $timestamp --build-context 'build=$work/images'"
	if [ -n "${SPDK_DIR:-}" ]; then
		images+=(addax-spdk)
		buildah build --timestamp "$timestamp" -f deploy/images/Containerfile.spdk -t "$registry/addax-spdk:$version" \
			"$work/images/roots/addax-spdk"
	fi
	for image in "${images[@]}"; do
		local name=$image-$version-image-$native
		buildah push --quiet "$registry/$image:$version" "oci-archive:$dist/$name.tar:$registry/$image:$version"
		bill "oci-archive:$dist/$name.tar" "$name"
	done
}

version=$(sed -n '/^\[workspace.package\]/,/^$/s/^version = "\(.*\)"/\1/p' Cargo.toml)
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
step "Checking the prerequisites of Addax $version for ${arches[*]}"
check_prerequisites
check_versions
# Cargo must not see the commit's time as SOURCE_DATE_EPOCH, because it would rebuild the crates with C code for every commit.
timestamp=${SOURCE_DATE_EPOCH:-$(git log -1 --format=%ct)}
rm -rf "$target/dist"
mkdir -p "$target"
work=$(mktemp -d "$target/dist.XXXXXX")
trap 'rm -rf "$work"' EXIT
dist=$work/dist
mkdir "$dist"

step "Building the web UI"
buildah build -f deploy/images/Containerfile --target ui-files --output "type=local,dest=$work/ui" -t localhost/addax-ui-files .
buildah rmi localhost/addax-ui-files >/dev/null

for arch in "${arches[@]}"; do
	step "Building the static binaries for $arch"
	make build STATIC=1 ARCH="$arch" PROFILE=release
	step "Building the package and the archive for $arch"
	mkdir "$work/$arch"
	ln -s "$target/${cpus[$arch]}-unknown-linux-gnu/release"/{addax,addax-engine,addax-perf} "$work/$arch"
	cp -r "$work/ui" "$work/$arch"
	deploy/images/notices.sh "$arch" "$work/$arch/third-party"
	SOURCE_DATE_EPOCH=$timestamp deploy/debian/package.sh "$work/$arch" "$dist"
	build_archive "$arch"
	if [ "$arch" = "$native" ]; then
		step "Building the images for $arch"
		build_images
	fi
done

step "Packaging the chart"
helm package deploy --destination "$dist"

step "Writing the checksums"
(cd "$dist" && sha256sum -- * >"$work/SHA256SUMS")
mv "$work/SHA256SUMS" "$dist"
mv "$dist" "$target/dist"
step "The release is in $target/dist"
(cd "$target/dist" && du -h -- *)
