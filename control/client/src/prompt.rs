//! Asks the user to confirm an operation that can lose data.

use std::io::Write;

use anyhow::{Result, ensure};

/// Prompts on standard error, because a script may be reading standard output, and returns the line that the user
/// types.
pub fn prompt(question: &str) -> Result<String> {
    eprint!("{question}");
    std::io::stderr().flush()?;
    let mut line = String::new();
    std::io::stdin().read_line(&mut line)?;
    Ok(line.trim().to_owned())
}

/// Checks the confirmation in `given`, or prompts the user for the volume name.
pub fn confirm(volume: &str, warning: &str, given: Option<String>) -> Result<()> {
    let typed = match given {
        Some(given) => given,
        None => {
            // Use standard error, because a script may be reading standard output.
            eprintln!("{warning}");
            prompt("Type the name of the volume to continue: ")?
        }
    };
    ensure!(typed == volume, "{typed:?} does not match the volume name {volume:?}; nothing was done");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_volumes_own_name_confirms() {
        confirm("v", "", Some("v".to_owned())).unwrap();
        for wrong in ["yes", "", "w"] {
            let error = confirm("v", "", Some(wrong.to_owned())).unwrap_err().to_string();
            assert!(error.contains("nothing was done"), "{error}");
        }
    }
}
