//! Regenerates the codecs under the given repository root, or under the current directory.

#![forbid(unsafe_code)]

use std::path::Path;
use std::process::ExitCode;

use millrace_codegen::Error;

fn main() -> ExitCode {
    let root = std::env::args().nth(1).unwrap_or_else(|| ".".to_owned());
    match run(Path::new(&root)) {
        Ok(count) => {
            println!("{count} files written");
            ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}

/// Writes the files that changed and returns their number. It never removes a file.
fn run(root: &Path) -> Result<usize, Error> {
    let mut count = 0;
    for (path, text) in millrace_codegen::generate(root)? {
        let path = root.join(path);
        if std::fs::read_to_string(&path).is_ok_and(|old| old == text) {
            continue;
        }

        if let Some(directory) = path.parent() {
            std::fs::create_dir_all(directory)
                .map_err(|error| Error::Io(directory.to_owned(), error))?;
        }
        std::fs::write(&path, text).map_err(|error| Error::Io(path, error))?;
        count += 1;
    }
    Ok(count)
}
