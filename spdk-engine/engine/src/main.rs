//! `addax-engine`, the built-in data plane. It accepts the commonly used options of `spdk_tgt`.

mod blob_tool;

use std::process::ExitCode;

use addax_engine::process;
use blob_tool::BlobTool;
use clap::{Parser, Subcommand};
use engine_app::start::Threads;

/// The Addax data plane. Serves disks and replicated volumes over NVMe/TCP and is controlled through JSON-RPC.
#[derive(Parser, Debug)]
#[command(version, after_help = "Example: addax-engine -m 0x1 -r /run/addax/engine.sock --no-huge -s 128")]
#[command(args_conflicts_with_subcommands = true)]
struct Command {
    /// Offline tool to run instead of the server.
    #[command(subcommand)]
    tool: Option<Tool>,
    #[command(flatten)]
    args: process::Args,
}

/// Offline tools.
#[derive(Subcommand, Debug)]
enum Tool {
    /// Inspect or repair a blobstore on a device or in a file.
    #[command(subcommand)]
    Blob(BlobTool),
}

fn main() -> ExitCode {
    match Command::parse() {
        Command { tool: Some(Tool::Blob(tool)), .. } => blob_tool::run(&tool),
        Command { args, .. } => process::main(args, Threads::default()),
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_command_line_definition_is_valid() {
        <super::Command as clap::CommandFactory>::command().debug_assert();
    }
}
