//! The house rules that a program can check: which crate may import which, how long files may be,
//! where `unsafe` may stand, that every file says what it is.
//!
//! The table of arrows is data: a new one is added here, with the change that needs it, or not.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

/// Each crate's folder and the crates of the workspace that it may import (not in tests).
const ARROWS: &[(&str, &[&str])] = &[
    ("engine/io", &[]),
    ("net/wire", &[]),
    ("engine", &["millrace-io", "millrace-wire"]),
    ("engine/store", &["millrace-client", "millrace-io", "millrace-properties", "millrace-tls"]),
    (
        "engine/tier",
        &[
            "millrace-coordinator",
            "millrace-engine",
            "millrace-io",
            "millrace-quorum",
            "millrace-replication",
            "millrace-share",
            "millrace-wire",
        ],
    ),
    ("engine/uring", &["millrace-io"]),
    ("net", &["millrace-io", "millrace-wire"]),
    (
        "cli",
        &[
            "millrace-authorizer",
            "millrace-client",
            "millrace-engine",
            "millrace-io",
            "millrace-mirror",
            "millrace-net",
            "millrace-properties",
            "millrace-quorum",
            "millrace-replication",
            "millrace-sasl",
            "millrace-store",
            "millrace-text",
            "millrace-tier",
            "millrace-tls",
            "millrace-tuning",
            "millrace-uring",
            "millrace-wire",
        ],
    ),
    (
        "net/client",
        &[
            "millrace-coordinator",
            "millrace-net",
            "millrace-properties",
            "millrace-replication",
            "millrace-sasl",
            "millrace-text",
            "millrace-tls",
            "millrace-uring",
            "millrace-wire",
        ],
    ),
    ("net/codegen", &[]),
    ("net/properties", &[]),
    ("net/sasl", &[]),
    ("net/text", &[]),
    ("net/tls", &["millrace-io"]),
    ("replication", &["millrace-io", "millrace-wire"]),
    ("replication/authorizer", &["millrace-replication"]),
    ("replication/mirror", &["millrace-net", "millrace-replication", "millrace-wire"]),
    (
        "replication/quorum",
        &[
            "millrace-engine",
            "millrace-io",
            "millrace-net",
            "millrace-replication",
            "millrace-wire",
        ],
    ),
    (
        "replication/share",
        &["millrace-io", "millrace-net", "millrace-replication", "millrace-wire"],
    ),
    ("replication/transactions", &["millrace-io", "millrace-net", "millrace-wire"]),
    (
        "replication/coordinator",
        &[
            "millrace-engine",
            "millrace-io",
            "millrace-net",
            "millrace-replication",
            "millrace-wire",
        ],
    ),
    (
        ".",
        &[
            "millrace-authorizer",
            "millrace-cli",
            "millrace-client",
            "millrace-coordinator",
            "millrace-engine",
            "millrace-io",
            "millrace-mirror",
            "millrace-net",
            "millrace-properties",
            "millrace-quorum",
            "millrace-replication",
            "millrace-sasl",
            "millrace-share",
            "millrace-store",
            "millrace-text",
            "millrace-tier",
            "millrace-tls",
            "millrace-transactions",
            "millrace-tuning",
            "millrace-uring",
            "millrace-wire",
        ],
    ),
    (
        "bench-harness",
        &[
            "millrace-client",
            "millrace-engine",
            "millrace-io",
            "millrace-load",
            "millrace-net",
            "millrace-properties",
            "millrace-sasl",
            "millrace-store",
            "millrace-text",
            "millrace-uring",
            "millrace-wire",
        ],
    ),
    (
        "bench-harness/load",
        &["millrace-client", "millrace-engine", "millrace-net", "millrace-uring", "millrace-wire"],
    ),
    ("deploy", &["millrace", "millrace-cli"]),
    ("tuning", &["millrace-io", "millrace-load", "millrace-uring"]),
    (
        "tests/fuzz",
        &[
            "millrace",
            "millrace-codegen",
            "millrace-engine",
            "millrace-io",
            "millrace-net",
            "millrace-replication",
            "millrace-sasl",
            "millrace-tier",
            "millrace-tls",
            "millrace-wire",
        ],
    ),
    ("tests/world", &["millrace-io", "millrace-tls"]),
    (
        "tests/sim",
        &[
            "millrace",
            "millrace-authorizer",
            "millrace-cli",
            "millrace-codegen",
            "millrace-coordinator",
            "millrace-engine",
            "millrace-io",
            "millrace-mirror",
            "millrace-net",
            "millrace-quorum",
            "millrace-replication",
            "millrace-tier",
            "millrace-tls",
            "millrace-transactions",
            "millrace-uring",
            "millrace-wire",
            "millrace-world",
        ],
    ),
    ("tests/oracle", &["millrace-engine", "millrace-io", "millrace-net", "millrace-wire"]),
];

/// Each component of a shard, and the other components that it may import.
const COMPONENTS: &[(&str, &[&str])] = &[
    ("context", &[]),
    ("network", &["context"]),
    ("replicas", &["context", "network"]),
    ("metadata", &["context", "network"]),
    ("coordinators", &["context", "network", "replicas"]),
    ("mirrors", &["context", "network", "replicas", "coordinators"]),
    ("lifecycle", &["context", "network", "replicas", "metadata", "coordinators"]),
    ("api", &["context", "network", "replicas", "metadata", "coordinators"]),
];

/// Crates that take values and give values: no unsafe, no I/O.
const PURE: &[&str] = &[
    "engine/io",
    "net/wire",
    "engine",
    "engine/tier",
    "net",
    "net/properties",
    "net/sasl",
    "net/text",
    "net/tls",
    "replication",
    "replication/authorizer",
    "replication/coordinator",
    "replication/mirror",
    "replication/quorum",
    "replication/share",
    "replication/transactions",
    "tests/world",
    ".",
];

/// Who compares what somebody sent with a secret: the file, and where the function begins.
const JUDGES: &[(&str, &str)] = &[
    ("net/sasl/src/secret.rs", "pub fn is("),
    ("net/sasl/src/plain.rs", "pub fn check("),
    ("net/sasl/src/scram/server.rs", "fn check("),
    ("net/sasl/src/client.rs", "pub fn response("),
];

/// Lines a file may have; tests and generated code apart.
const LINES_MAX: usize = 1200;

fn root() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR"))
}

fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// All Rust files below a folder, without those of crates nested in it.
fn rust_files(directory: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    let mut directories = vec![directory.to_path_buf()];
    while let Some(directory) = directories.pop() {
        let Ok(entries) = fs::read_dir(&directory) else { continue };
        for entry in entries.flatten() {
            let path = entry.path();
            let is_crate = path.join("Cargo.toml").exists();
            if path.is_dir() && !is_crate && !path.ends_with("target") {
                directories.push(path);
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                files.push(path);
            }
        }
    }
    files.sort();
    files
}

/// The workspace's own crates in a manifest's `[dependencies]`.
fn imports(manifest: &str) -> Vec<String> {
    let mut is_dependencies = false;
    let mut found = Vec::new();
    for line in manifest.lines() {
        if line.starts_with('[') {
            is_dependencies = line == "[dependencies]";
        } else if is_dependencies && line.starts_with("millrace") {
            let name = line.split(['.', ' ', '=']).next().unwrap_or_default();
            found.push(name.to_owned());
        }
    }
    found
}

#[test]
fn crates_import_only_what_the_table_allows() {
    let table: BTreeMap<_, _> = ARROWS.iter().copied().collect();
    let workspace = read(&root().join("Cargo.toml"));
    let members: Vec<&str> = workspace
        .lines()
        .skip_while(|line| !line.starts_with("members"))
        .take_while(|line| !line.starts_with(']'))
        .filter_map(|line| line.trim().strip_prefix('"')?.strip_suffix("\","))
        .collect();
    assert!(members.len() > 8, "the members of the workspace were not found: {members:?}");
    for member in members {
        let allowed = table.get(member).unwrap_or_else(|| panic!("{member} is not in ARROWS"));
        for import in imports(&read(&root().join(member).join("Cargo.toml"))) {
            assert!(allowed.contains(&import.as_str()), "{member} may not import {import}");
        }
    }
}

#[test]
fn unsafe_and_the_ring_stand_in_one_crate() {
    for (directory, _) in ARROWS.iter().filter(|(directory, _)| *directory != "engine/uring") {
        let directory = root().join(directory);
        let manifest = read(&directory.join("Cargo.toml"));
        let before_workspace_table = manifest.split("[workspace.dependencies]").next();
        let own = if manifest.contains("[workspace]") {
            manifest.split("[package]").nth(1)
        } else {
            before_workspace_table
        };
        assert!(
            !own.unwrap_or_default().lines().any(|line| line.starts_with("io-uring")),
            "{} imports the ring",
            directory.display()
        );
        for entry in ["src/lib.rs", "src/main.rs"] {
            let path = directory.join(entry);
            if path.exists() {
                let text = read(&path);
                assert!(
                    text.contains("#![forbid(unsafe_code)]"),
                    "{} does not forbid unsafe code",
                    path.display()
                );
            }
        }
    }
}

#[test]
fn pure_crates_touch_neither_clock_nor_disk_nor_thread() {
    // clippy.toml forbids the calls; this finds the imports, which clippy reads crate by crate.
    const WORDS: &[&str] =
        &["std::net::TcpStream", "std::thread", "std::time::Instant", "std::fs", "HashMap"];
    for directory in PURE.iter().filter(|directory| **directory != ".") {
        for path in rust_files(&root().join(directory).join("src")) {
            let text = read(&path);
            let code = text.split("#[cfg(test)]").next().unwrap_or_default();
            for word in WORDS {
                let is_used = code
                    .lines()
                    .any(|line| !line.trim_start().starts_with("//") && line.contains(word));
                assert!(!is_used, "{} uses {word}", path.display());
            }
        }
    }
}

/// CVE-2021-38153: passwords were compared byte by byte up to the first that differs, and the time told how many were
/// right. No test can measure that for certain, so this one reads the code.
#[test]
fn secrets_are_compared_in_a_time_that_says_nothing_about_them() {
    for (path, start) in JUDGES {
        let text = read(&root().join(path));
        let function = text.split(start).nth(1).and_then(|rest| rest.split("\n    }\n").next());
        let is_constant = function.is_some_and(|function| function.contains(".ct_eq("));
        assert!(is_constant, "{path}: `{start}` does not compare by ct_eq");
    }
    let directories = ARROWS.iter().map(|(directory, _)| root().join(directory).join("src"));
    for path in directories.flat_map(|directory| rust_files(&directory)) {
        let text = read(&path);
        let code = text.split("#[cfg(test)]").next().unwrap_or_default();
        // Whatever is revealed is for whoever needs the text, and not to be compared.
        let compared = code.lines().find(|line| {
            line.contains("reveal()") && [" == ", " != "].iter().any(|it| line.contains(it))
        });
        assert!(compared.is_none(), "{}: {compared:?}", path.display());
    }
}

#[test]
fn every_file_says_what_it_is_and_none_is_too_long() {
    let mut count = 0;
    for (directory, _) in ARROWS {
        for path in rust_files(&root().join(directory)) {
            let text = read(&path);
            count += 1;
            assert!(text.starts_with("//!"), "{} does not start with `//!`", path.display());
            let is_generated = text.contains("not edited by hand");
            let is_test = path.components().any(|part| part.as_os_str() == "tests")
                || path.ends_with("tests.rs");
            let code = text.split("#[cfg(test)]\nmod tests").next().unwrap_or_default();
            let lines = code.lines().count();
            assert!(
                is_generated || is_test || lines <= LINES_MAX,
                "{} has {lines} lines",
                path.display()
            );
        }
    }
    assert!(count > 100, "only {count} files were found");
}

/// The file of the engine that a path leads to, from the file it stands in: the longest prefix that is one.
fn file_of<'a>(files: &'a BTreeMap<String, String>, from: &str, path: &str) -> Option<&'a str> {
    let mut parts: Vec<&str> = path.split("::").collect();
    let mut above: Vec<&str> = from.split("::").collect();
    match parts.first() {
        Some(&"crate") => parts.drain(..1),
        Some(&"super") => {
            let ups = parts.iter().take_while(|part| **part == "super").count();
            above.truncate(above.len().saturating_sub(ups));
            let behind = parts.split_off(ups);
            parts = above;
            parts.extend(behind);
            parts.drain(..0)
        }
        Some(_) | None => return None,
    };
    (1..=parts.len())
        .rev()
        .find_map(|count| files.get_key_value(&parts[..count].join("::")))
        .map(|(name, _)| name.as_str())
}

/// The paths that a file's code names, without tests: `crate::a::B`, and each item of a list.
fn paths(text: &str) -> Vec<String> {
    let text = text.split("\n#[cfg(test)]").next().unwrap_or_default();
    let code = text.lines().filter(|line| !line.trim_start().starts_with("//"));
    // What a file passes on is not what it works with.
    let code =
        code.filter(|line| !line.starts_with("pub use") && !line.starts_with("pub(crate) use"));
    let code = code.collect::<Vec<_>>().join(" ");
    let mut found = Vec::new();
    for start in ["crate::", "super::"] {
        for (at, _) in code.match_indices(start) {
            let rest = &code[at..];
            let is_path =
                |message: char| message.is_alphanumeric() || message == '_' || message == ':';
            let end = rest.find(|message| !is_path(message)).unwrap_or(rest.len());
            let (path, behind) = rest.split_at(end);
            let list = behind.strip_prefix('{').and_then(|list| list.split('}').next());
            let items = list.unwrap_or_default().split(',').map(str::trim);
            found.extend(items.map(|item| format!("{}::{item}", path.trim_end_matches(':'))));
        }
    }
    found
}

#[test]
fn shard_components_import_only_the_components_below_them() {
    let directory = root().join("src/shard");
    let files = rust_files(&directory);
    assert!(files.len() > 100, "the shard's files were not found");
    for path in files {
        let name = path.strip_prefix(&directory).expect("it is in there").with_extension("");
        let component = name.iter().next().expect("it has a name").to_string_lossy();
        let (_, allowed) = COMPONENTS
            .iter()
            .find(|it| it.0 == component)
            .unwrap_or_else(|| panic!("{} belongs to no component", path.display()));
        let text = read(&path);
        let code = text.split("#[cfg(test)]\nmod tests").next().unwrap_or_default();
        for line in code.lines().filter(|line| !line.trim_start().starts_with("//")) {
            // A relative path could leave the component without naming `crate::shard`.
            let ups = line.matches("super::").count();
            assert!(ups < name.iter().count(), "{}: {line}", path.display());
            for rest in line.split("crate::shard::").skip(1) {
                let imported =
                    rest.split(|it: char| !it.is_alphanumeric()).next().unwrap_or_default();
                let is_allowed = imported == component || allowed.contains(&imported);
                assert!(is_allowed, "{} may not import this: {line}", path.display());
            }
        }
    }
}

#[test]
fn shard_components_keep_their_fields_private() {
    for (component, _) in &COMPONENTS[1..] {
        let text = read(&root().join(format!("src/shard/{component}.rs")));
        let name = component[..1].to_uppercase() + &component[1..];
        let (_, rest) = text.split_once(&format!("struct {name} {{")).expect(component);
        let (fields, _) = rest.split_once("\n}").expect(component);
        assert!(!fields.contains("\n    pub"), "{name} has a field that is not private");
    }
}

#[test]
fn the_engines_files_import_each_other_in_one_direction() {
    let directory = root().join("engine/src");
    let files: BTreeMap<String, String> = rust_files(&directory)
        .iter()
        .filter(|path| !path.ends_with("lib.rs") && !path.ends_with("tests.rs"))
        .map(|path| {
            let name = path.strip_prefix(&directory).expect("it lies in there").with_extension("");
            (name.to_string_lossy().replace('/', "::"), read(path))
        })
        .collect();
    assert!(files.len() > 40, "the engine's files were not found");
    let mut left: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (name, text) in &files {
        let mut imports: Vec<&str> =
            paths(text).iter().filter_map(|path| file_of(&files, name, path)).collect();
        imports.retain(|other| other != name);
        left.insert(name, imports);
    }
    // What imports nothing that is left is taken away, until nothing is left but rings.
    loop {
        let free: Vec<&str> = left
            .iter()
            .filter(|(_, imports)| imports.iter().all(|other| !left.contains_key(other)))
            .map(|(name, _)| *name)
            .collect();
        if free.is_empty() {
            break;
        }
        left.retain(|name, _| !free.contains(name));
    }
    let names = left.keys().copied().collect::<Vec<_>>();
    assert!(left.is_empty(), "these import each other in a ring, or stand above one: {names:?}");
}

/// A panel or a rule that asks for a metric of another name shows nothing, and says nothing.
#[test]
fn dashboards_and_alerts_ask_for_metrics_that_exist() {
    let text = |path: &str| fs::read_to_string(root().join(path)).expect(path);
    let table = text("docs/METRICS.md");
    let is_name = |it: char| it.is_ascii_alphanumeric() || it == '_';
    let mut count = 0;
    for path in ["deploy/monitoring/grafana.json", "deploy/monitoring/alerts.yml"] {
        let text = text(path);
        // Others than ours are Prometheus' functions and labels.
        let names = text
            .split(|it| !is_name(it))
            .filter(|word| ["millrace_", "process_"].iter().any(|prefix| word.starts_with(prefix)));
        for name in names {
            let family =
                ["_bucket", "_count", "_sum"].iter().find_map(|end| name.strip_suffix(end));
            let is_there = |name: &str| table.contains(&format!("`{name}`"));
            assert!(is_there(name) || family.is_some_and(is_there), "{path}: {name}");
            count += 1;
        }
    }
    assert!(count > 50, "{count} metrics were looked at");
}

#[test]
fn every_alert_has_a_test_and_a_runbook() {
    let names = |path: &str, prefix: &str| {
        let text = read(&root().join(path));
        let names = text.lines().filter_map(|line| line.trim().strip_prefix(prefix));
        names.map(str::to_owned).collect::<std::collections::BTreeSet<_>>()
    };
    let alerts = names("deploy/monitoring/alerts.yml", "- alert: ");
    assert!(!alerts.is_empty());
    assert_eq!(alerts, names("tests/interop/alert_tests.yml", "- alertname: "));
    assert_eq!(alerts, names("docs/ALERTS.md", "## "));
}
