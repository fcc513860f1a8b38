//! Regenerates the codecs under the given repository root, or under the current directory.

#![forbid(unsafe_code)]

use std::path::Path;
use std::process::ExitCode;

fn main() -> ExitCode {
    let top = std::env::args().nth(1).unwrap_or_else(|| ".".to_owned());
    match run(Path::new(&top)) {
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
fn run(top: &Path) -> Result<usize, String> {
    let mut count = 0;
    for (path, text) in millrace_codegen::generate(top)? {
        let path = top.join(path);
        if std::fs::read_to_string(&path).is_ok_and(|old| old == text) {
            continue;
        }
        if let Some(directory) = path.parent() {
            std::fs::create_dir_all(directory).map_err(|error| error.to_string())?;
        }
        std::fs::write(&path, text).map_err(|error| format!("{}: {error}", path.display()))?;
        count += 1;
    }
    Ok(count)
}
