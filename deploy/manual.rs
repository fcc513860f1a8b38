//! Generates one man page per `millrace` command from its command-line definition. It is a separate
//! program so that the broker does not include the generator.
//!
//! Usage: `millrace-manual DIRECTORY`.

#![forbid(unsafe_code)]

use clap::CommandFactory;
use millrace_cli::Arguments;

fn main() -> std::io::Result<()> {
    let directory = std::env::args_os().nth(1).ok_or_else(|| {
        std::io::Error::new(std::io::ErrorKind::InvalidInput, "usage: millrace-manual DIRECTORY")
    })?;
    clap_mangen::generate_to(Arguments::command(), directory)
}
