//! The Debian package, built from the test binaries and unpacked without installing it.

use std::process::Command;

use e2e::helm::ROOT;

/// Checks that the units' binaries exist and accept their arguments, both the defaults and those that the comments
/// suggest.
const CHECK: &str = r#"
DPKG_DEB_COMPRESSOR_TYPE=none deploy/debian/package.sh "$1" "$2"
cd "$2"
dpkg-deb --field addax_*.deb Depends | grep libssl
dpkg-deb --extract addax_*.deb .
usr/bin/addax-engine --version
zgrep -F 'addax\-volume(1)' usr/share/man/man1/addax.1.gz
zgrep -F '\-\-erase' usr/share/man/man1/addax-volume-rm.1.gz
eval "$(sed 's/^#\([A-Z_]*=\)/\1/' etc/default/addax)"
sed -n 's|^Exec[A-Za-z]*=/||p' lib/systemd/system/*.service >lines
set -f
test "$(wc -l <lines)" = 5
grep -F /run/docker/plugins/addax.sock etc/containers/containers.conf.d/50-addax.conf
while read -r line; do eval "$line --help" >/dev/null; done <lines
"#;

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn the_package_has_what_its_units_start() {
    let directory = tempfile::tempdir().unwrap();
    let programs = e2e::programs::program("addax").unwrap().with_file_name("");
    let output =
        Command::new("sh").args(["-exc", CHECK, "-"]).arg(programs).arg(directory.path()).current_dir(ROOT).output();
    let output = output.unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}
