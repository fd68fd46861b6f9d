#!/bin/sh
# The Protocol Buffers compiler for the build scripts of dependencies. It runs protoc if that is installed together with its
# standard definitions (protobuf-compiler and libprotobuf-dev on Debian). Otherwise it builds protox, which is written in Rust
# and accepts the same options, so that building Addax needs no further package.
set -eu
if protoc -o /dev/null google/protobuf/descriptor.proto 2>/dev/null; then
	exec protoc "$@"
fi
# The outer build holds the lock of its target directory, and its settings are not meant for this program.
env -u CARGO_ENCODED_RUSTFLAGS -u RUSTFLAGS -u RUSTC_WORKSPACE_WRAPPER -u CARGO_TARGET_DIR \
	"$CARGO" install --quiet --debug --locked --features bin --root "$OUT_DIR/protox" protox@0.10.0 >&2
exec "$OUT_DIR/protox/bin/protox" "$@"
