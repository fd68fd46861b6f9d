//! The option `--watch` of every list. The command runs repeatedly, and its output is shown whenever it changes.
//!
//! Each round is a child process, so the lists need no code of their own for this.
//!
//! *Failures.* If the first round fails, the watch ends with its error. A later failure is shown in place of the list,
//! and the watch continues.

use std::io::{IsTerminal, Write};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Result, bail};
use clap::{Arg, ArgAction, ArgMatches, Command};
use tokio::time::{Instant, sleep, timeout};

use crate::output::{self, Format};

const ID: &str = "watch";
/// The environment variable that marks a child, which prints the list only once.
const VARIABLE: &str = "ADDAX_WATCH_ROUND";
/// Minimum time between two rounds.
const INTERVAL: Duration = Duration::from_secs(1);
/// Maximum duration of a round.
const ROUND_TIMEOUT: Duration = Duration::from_secs(300);

/// Adds the option to every list at or below `command`.
pub fn with_option(command: Command) -> Command {
    if !["ls", "list", "events", "mounts"].contains(&command.get_name()) {
        return command.mut_subcommands(with_option);
    }
    let help = "Print the list again whenever it changes, until interrupted";
    command.arg(Arg::new(ID).short('w').long(ID).action(ArgAction::SetTrue).help(help))
}

/// Whether this process must [`run`] a watch instead of its command.
pub fn is_requested(matches: &ArgMatches) -> bool {
    match matches.subcommand() {
        Some((_, below)) => is_requested(below),
        None => matches!(matches.try_get_one(ID), Ok(Some(&true))) && std::env::var_os(VARIABLE).is_none(),
    }
}

/// Watches the list of this process's command line.
pub async fn run(format: Format) -> Result<()> {
    let mut child = tokio::process::Command::new(std::env::current_exe()?);
    child.args(std::env::args_os().skip(1)).env(VARIABLE, "1").stdin(Stdio::null()).kill_on_drop(true);
    let mut shown = None;
    loop {
        let began = Instant::now();
        let (is_listed, list, errors) = match timeout(ROUND_TIMEOUT, child.output()).await {
            Ok(output) => output.map(|output| (output.status.success(), output.stdout, output.stderr))?,
            Err(_) => (false, Vec::new(), b"addax: the list was not complete in time\n".to_vec()),
        };
        let errors = String::from_utf8_lossy(&errors).into_owned();
        if !is_listed && shown.is_none() {
            bail!("{}", errors.trim_start_matches("addax: ").trim_end());
        }
        let current = (list, errors);
        if shown.as_ref() != Some(&current) {
            let mut out = std::io::stdout();
            let separator = match format {
                Format::Table if out.is_terminal() => output::CLEAR_SCREEN,
                Format::Table if shown.is_some() => "\n",
                Format::Yaml if is_listed => "---\n",
                _ => "",
            };
            out.write_all(&[separator.as_bytes(), &current.0].concat())?;
            out.flush()?;
            eprint!("{}", current.1);
            shown = Some(current);
        }
        // A long list must not keep the API server busy.
        sleep(INTERVAL.max(began.elapsed() * 2)).await;
        output::exit_if_pipe_is_closed();
    }
}
