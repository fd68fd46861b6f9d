# Runs `make release` for a version tag on a machine of each architecture, and publishes the files and the images.
name: Release

on:
  push:
    tags: ["v[0-9]*"]

permissions:
  contents: read

defaults:
  run:
    shell: bash

jobs:
  build:
    strategy:
      matrix:
        include:
          - { arch: amd64, runner: ubuntu-24.04 }
          - { arch: arm64, runner: ubuntu-24.04-arm }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    container:
      image: rust:1.95-bookworm
      # Buildah mounts file systems.
      options: --privileged
    env:
      ARCHES: ${{ matrix.arch }}
      BUILDAH_ISOLATION: chroot
      # The container's own file system is an overlay, which cannot hold another one.
      STORAGE_DRIVER: vfs
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - name: Install the prerequisites
        run: |
          git config --global --add safe.directory "$PWD"
          apt-get update
          # The release contains this machine's libraries, so they need their security updates.
          DEBIAN_FRONTEND=noninteractive apt-get upgrade -y
          deploy/release.sh --packages | DEBIAN_FRONTEND=noninteractive xargs apt-get install -y --no-install-recommends
          micromamba create -y -p /opt/tools -c conda-forge kubernetes-helm=4.2 syft=1.44
          ln -s /opt/tools/bin/helm /opt/tools/bin/syft /usr/local/bin
      - run: make release
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.arch }}
          path: target/dist
          if-no-files-found: error

  publish:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: write
      packages: write
    env:
      GH_TOKEN: ${{ github.token }}
      GH_REPO: ${{ github.repository }}
    steps:
      - uses: actions/download-artifact@v5
      - name: Merge the files of both architectures
        run: |
          mkdir dist
          for arch in arm64 amd64; do
            (cd $arch && sha256sum --check SHA256SUMS && rm SHA256SUMS)
            mv $arch/* dist
          done
          (cd dist && sha256sum -- *) >SHA256SUMS
      - name: Push the multi-architecture images
        run: |
          version=${GITHUB_REF_NAME#v}
          buildah login --username "$GITHUB_ACTOR" --password-stdin ghcr.io <<<"$GH_TOKEN"
          for image in addax addax-node; do
            buildah manifest create $image-list
            for arch in amd64 arm64; do
              buildah manifest add $image-list "oci-archive:$PWD/dist/$image-$version-image-$arch.tar"
            done
            buildah manifest push --all $image-list "docker://ghcr.io/${GITHUB_REPOSITORY_OWNER,,}/$image:$version"
          done
      - name: Publish the files
        run: |
          gh release create "$GITHUB_REF_NAME" dist/* SHA256SUMS --verify-tag --title "Addax ${GITHUB_REF_NAME#v}" \
            --notes "CHANGELOG.md describes this release, and docs/start/kubernetes.md explains how to install it. The images are also in ghcr.io/${GITHUB_REPOSITORY_OWNER,,}."
