//! Generates the Rust codecs from the message schemas, at build time.
//!
//! A crate with a `schema` directory calls [`build`] from its build script, and includes
//! `$OUT_DIR/codecs.rs` in a module. Generated code imports `millrace_wire` and `bytes`. API code
//! also imports `crate::message` and `crate::api_key` from `millrace-net`.

#![forbid(unsafe_code)]

mod emit;
pub mod sample;
pub mod schema;

use schema::{Kind, ParseError, Schema};
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::io;
use std::path::{Path, PathBuf};

/// The directory with a crate's schemas. A build script runs in the directory of its crate.
const SCHEMA_DIRECTORY: &str = "schema";

/// A file or directory that the generator cannot use.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// It cannot be read or written.
    #[error("{0}: {1}")]
    Io(PathBuf, io::Error),
    /// It is not a valid schema.
    #[error("{0}: {1}")]
    Schema(PathBuf, ParseError),
}

/// Loads all schemas in a directory, keyed by file stem.
pub fn load(directory: &Path) -> Result<BTreeMap<String, Schema>, Error> {
    let unreadable = |error| Error::Io(directory.to_owned(), error);
    let mut schemas = BTreeMap::new();
    for entry in std::fs::read_dir(directory).map_err(unreadable)? {
        let path = entry.map_err(unreadable)?.path();
        if path.extension().is_none_or(|extension| extension != "txt") {
            continue;
        }

        let stem = path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
        let text =
            std::fs::read_to_string(&path).map_err(|error| Error::Io(path.clone(), error))?;
        let schema = Schema::parse(&text).map_err(|error| Error::Schema(path, error))?;
        schemas.insert(stem, schema);
    }
    Ok(schemas)
}

/// Generates the codecs of the crate whose build script calls this. An error fails the build.
pub fn build() {
    println!("cargo::rerun-if-changed={SCHEMA_DIRECTORY}");

    let output = std::env::var_os("OUT_DIR").expect("Cargo sets OUT_DIR for build scripts");
    if let Err(error) = generate(Path::new(&output)) {
        println!("cargo::error={error}");
    }
}

/// Writes one module for each schema to `output`, and `codecs.rs`, which declares them. The
/// compiler looks for those modules beside the file that declares them.
fn generate(output: &Path) -> Result<(), Error> {
    let write = |stem: &str, text: String| {
        let path = output.join(format!("{stem}.rs"));
        std::fs::write(&path, text).map_err(|error| Error::Io(path, error))
    };

    let schemas = load(Path::new(SCHEMA_DIRECTORY))?;
    for (stem, schema) in &schemas {
        write(stem, emit::rust(schema, &format!("{SCHEMA_DIRECTORY}/{stem}.txt")))?;
    }
    write("codecs", declarations(&schemas))
}

/// Returns the module declarations, and for APIs also the message catalogue.
fn declarations(schemas: &BTreeMap<String, Schema>) -> String {
    let mut out = String::new();
    for (stem, schema) in schemas {
        let _ = writeln!(out, "/// {}", schema.about);
        let _ = writeln!(out, "pub mod {stem};");
    }
    if !schemas.values().any(|schema| matches!(schema.kind, Kind::Api(_))) {
        return out;
    }

    out.push_str("\nuse crate::message::{Entry, entry};\n\n");
    out.push_str("/// Every API this codec reads and writes.\n");
    out.push_str("pub const CATALOGUE: &[Entry] = &[\n");
    for (stem, schema) in schemas {
        let _ = writeln!(out, "    entry::<{stem}::{}Request>(),", schema.name);
    }
    out.push_str("];\n");
    out
}
