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
    /// Tool to run instead of the server.
    #[command(subcommand)]
    tool: Option<Tool>,
    #[command(flatten)]
    args: process::Args,
}

/// Programs other than the server.
#[derive(Subcommand, Debug)]
enum Tool {
    /// Inspect or repair a blobstore on a device or in a file.
    #[command(subcommand)]
    Blob(BlobTool),
    /// Provide volumes as loop devices, for kernels without NVMe/TCP or its authentication. Requires root.
    #[command(after_help = "Example: addax-engine initiator")]
    Initiator(addax_initiator::Args),
}

fn main() -> ExitCode {
    match Command::parse() {
        Command { tool: Some(Tool::Blob(tool)), .. } => blob_tool::run(&tool),
        Command { tool: Some(Tool::Initiator(args)), .. } => addax_initiator::main(&args),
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
