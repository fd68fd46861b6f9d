//! Behavior in which the static binaries of a release can differ from the dynamically linked ones of other tests.

use std::process::Command;

use e2e::programs::program;

/// Runs its arguments on a machine whose only name service module aborts the process that loads it.
const WITH_FATAL_MODULE: &str = r#"
    echo '__attribute__((constructor)) void load(void) { __builtin_trap(); }' | cc -shared -fPIC -xc - -o libnss_fatal.so.2
    printf '%s: fatal\n' passwd group hosts >nsswitch.conf
    mount --bind nsswitch.conf /etc/nsswitch.conf
    LD_LIBRARY_PATH=$PWD exec "$0" "$@""#;

#[test]
#[ignore = "needs the static build"]
fn lookups_load_no_name_service_module() {
    for (name, arguments) in [("addax", "--dir c up --address"), ("addax-perf", "run --target")] {
        let directory = tempfile::tempdir().unwrap();
        let mut command = Command::new("unshare");
        command.args(["--mount", "--net", "sh", "-ec", WITH_FATAL_MODULE]).arg(program(name).unwrap());
        let output =
            command.args(arguments.split(' ')).arg("missing.invalid").current_dir(&directory).output().unwrap();
        let is_reported = String::from_utf8_lossy(&output.stderr).contains("missing.invalid");
        assert!(output.status.code().is_some() && is_reported, "{name}: {output:?}");
    }
}
