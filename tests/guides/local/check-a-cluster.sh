# shellcheck shell=bash
cluster
# Unoptimized binaries would need minutes with the default size.
addax() { if [ "$1" = check ]; then command addax "$@" --size 16MiB --duration 1; else command addax "$@"; fi; }
export -f addax
follow
grep -Eq '^\| cluster +\| kill +\| passed ' report.md || fail "no data plane was killed"
[ "$(addax volume ls -o json | jq length)" = 0 ] || fail "a scratch volume remains"
eventually addax status
