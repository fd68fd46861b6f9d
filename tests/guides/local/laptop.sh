# shellcheck shell=bash
mkdir -p addax-0.3.0-linux-amd64/bin
ln -s "$(command -v addax)" "$(command -v addax-engine)" addax-0.3.0-linux-amd64/bin
tar -cf addax-0.3.0-linux-amd64.tar.gz --remove-files addax-0.3.0-linux-amd64

follow | tee output
grep -qx 'written with two nodes' output
grep -Eq '^data +attached +degraded .* node-[23] ' output
[ ! -e "$ADDAX_DIR" ] || fail "the cluster's directory remains"
