//! Checks that the checked-in messages match the generator's output.

use std::path::Path;

#[test]
fn checked_in_code_matches_the_generator() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let files = millrace_codegen::generate(&root).unwrap();
    assert!(!files.is_empty());
    for (path, text) in &files {
        let checked_in = std::fs::read_to_string(root.join(path)).unwrap_or_default();
        assert!(checked_in == *text, "{path} differs: run `cargo run -p millrace-codegen`");
    }

    for directory in files.keys().filter_map(|path| Path::new(path).parent()) {
        for entry in std::fs::read_dir(root.join(directory)).unwrap() {
            let name = entry.unwrap().file_name().into_string().unwrap();
            let path = directory.join(&name).to_str().unwrap().to_owned();
            let is_generated = directory.ends_with("messages") || directory.ends_with("records");
            assert!(!is_generated || files.contains_key(&path), "{path} has no schema");
        }
    }
}
