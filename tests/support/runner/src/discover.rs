//! Finds the test binaries in Cargo's build messages, and lists their tests.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::tiers::check_declared;

/// A test binary.
pub struct Binary {
    /// Name of the Cargo target.
    pub name: String,
    pub executable: PathBuf,
    /// Directory of the package, in which Cargo would run the binary.
    pub package: PathBuf,
    pub is_end_to_end: bool,
    /// The name of each test, with its reason if it is ignored.
    pub tests: BTreeMap<String, Option<String>>,
}

/// The test binaries in `messages`, the output of `cargo build --tests --message-format json`.
///
/// # Errors
/// When a binary cannot list its tests, or its `main.rs` does not declare a module in its directory.
pub fn binaries(messages: &str) -> Result<Vec<Binary>> {
    let mut found = Vec::new();
    for line in messages.lines() {
        let message: Value = serde_json::from_str(line).with_context(|| format!("not a Cargo message: {line}"))?;
        let text = |pointer| message.pointer(pointer).and_then(Value::as_str).unwrap_or_default();
        if message["profile"]["test"] != true {
            continue;
        }
        let is_integration = text("/target/kind/0") == "test";
        let source = Path::new(text("/target/src_path"));
        if is_integration && source.ends_with("main.rs") {
            check_modules(source).with_context(|| source.display().to_string())?;
        }
        let mut binary = Binary {
            name: text("/target/name").to_owned(),
            executable: text("/executable").into(),
            package: Path::new(text("/manifest_path")).with_file_name(""),
            is_end_to_end: is_integration && is_e2e_package(text("/package_id")),
            tests: BTreeMap::new(),
        };
        binary.list_tests()?;
        found.push(binary);
    }
    Ok(found)
}

/// A package ID omits the package's name when it equals the name of its directory.
fn is_e2e_package(id: &str) -> bool {
    id.contains("#e2e@") || id.contains("/e2e#")
}

fn check_modules(main: &Path) -> Result<()> {
    let source = fs::read_to_string(main)?;
    for entry in fs::read_dir(main.with_file_name(""))? {
        let path = entry?.path();
        if path != main && (path.extension().is_some_and(|suffix| suffix == "rs") || path.join("mod.rs").exists()) {
            check_declared(&source, &path.file_stem().unwrap_or_default().to_string_lossy())?;
        }
    }
    Ok(())
}

impl Binary {
    /// Arguments that select exactly the tests for which `is_selected` is true.
    ///
    /// They exclude the other tests, because the controller suite's harness accepts only one positive filter.
    pub fn select(&self, is_selected: impl Fn(&str) -> bool) -> Vec<&str> {
        let others = self.tests.keys().filter(|name| !is_selected(name));
        ["--exact"].into_iter().chain(others.flat_map(|name| ["--skip", name])).collect()
    }

    fn list_tests(&mut self) -> Result<()> {
        let list = |arguments| -> Result<Vec<String>> {
            Ok(self.output(arguments)?.lines().filter_map(|line| line.strip_suffix(": test")).map(Into::into).collect())
        };
        let all = list(&["--list"])?;
        let ignored = list(&["--list", "--ignored"])?;
        self.tests = all.into_iter().map(|name| (name.clone(), ignored.contains(&name).then(String::new))).collect();
        // Stable libtest prints the reason only when it is asked to run an ignored test.
        let report = self.output(&self.select(|name| self.tests[name].is_some()))?;
        for (name, reason) in report.lines().filter_map(|line| line.strip_prefix("test ")?.split_once(" ... ignored, "))
        {
            self.tests.insert(name.trim_end_matches(" - should panic").to_owned(), Some(reason.to_owned()));
        }
        Ok(())
    }

    fn output(&self, arguments: &[&str]) -> Result<String> {
        let failed = || format!("cannot list the tests of {}", self.executable.display());
        let output = Command::new(&self.executable).args(arguments).output().with_context(failed)?;
        ensure!(output.status.success(), "{}: {}", failed(), String::from_utf8_lossy(&output.stderr));
        Ok(String::from_utf8(output.stdout)?)
    }
}
