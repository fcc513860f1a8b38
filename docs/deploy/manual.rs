//! Writes the manual pages of `millrace`, one for each command, from what its command line says of
//! itself. A program of its own, so that the broker does not carry it.
//!
//! usage: `millrace-manual FOLDER`.

#![forbid(unsafe_code)]

use clap::CommandFactory;
use millrace::cli::Arguments;

fn main() -> std::io::Result<()> {
    let directory = std::env::args_os().nth(1).ok_or_else(|| {
        std::io::Error::new(std::io::ErrorKind::InvalidInput, "usage: millrace-manual FOLDER")
    })?;
    clap_mangen::generate_to(Arguments::command(), directory)
}
