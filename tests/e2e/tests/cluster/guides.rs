//! The commands of the start, task and recovery pages work on local clusters and plain hosts.

use std::process::Command;

use e2e::helm::ROOT;
use e2e::programs::program;

#[test]
#[ignore = "needs minutes and Prometheus"]
fn the_commands_of_the_documentation_work() {
    let programs = program("addax").unwrap().with_file_name("");
    let path = format!("{}:{}", programs.display(), std::env::var("PATH").unwrap());
    let status = Command::new(format!("{ROOT}/tests/guides/run.sh")).arg("local").env("PATH", path).status().unwrap();
    assert!(status.success(), "a page has failed; search the output for FAILED");
}
