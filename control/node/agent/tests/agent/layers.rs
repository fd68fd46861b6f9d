//! Checks that the agent's top-level modules import in one direction (ADR 93). Test code is exempt.

use std::fs;
use std::path::Path;

/// Each module may import only those that precede it.
const ORDER: &str = "steps logs machine hub rpc error extents keys state membership_store declarations supervise \
                     job_export diagnose reach disk replica engine server run testing lib";

fn rank(module: &str) -> usize {
    ORDER.split(' ').position(|known| known == module).unwrap_or_else(|| panic!("ORDER lacks the module {module:?}"))
}

fn check(path: &Path, module: &str) {
    if path.file_stem().unwrap() == "tests" {
        return;
    }
    if path.is_dir() {
        for entry in fs::read_dir(path).unwrap() {
            check(&entry.unwrap().path(), module);
        }
        return;
    }
    let text = fs::read_to_string(path).unwrap();
    let lines = text.lines().take_while(|line| !line.ends_with("mod tests {"));
    let code = lines.filter(|line| !line.trim_start().starts_with("//"));
    for import in code.flat_map(|line| line.split("crate::").skip(1)) {
        let imported = import.split(|c: char| !c.is_alphanumeric() && c != '_').next().unwrap();
        assert!(rank(imported) <= rank(module), "{} imports {imported}; move the shared item down", path.display());
    }
}

#[test]
fn modules_import_in_one_direction() {
    for entry in fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/src")).unwrap() {
        let path = entry.unwrap().path();
        check(&path, path.file_stem().unwrap().to_str().unwrap());
    }
}
