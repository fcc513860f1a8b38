//! Checks the rules for the source tree: import directions, file headers and lengths, and where
//! `unsafe` and I/O are allowed.
//!
//! A change that adds a dependency between two crates must also add it to [`ALLOWED_IMPORTS`].

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

/// The top-level directories from the lowest to the highest. `.` is the program, in `src`.
const LAYERS: &[&str] = &[
    "collections",
    "io",
    "text",
    "net",
    "engine",
    "replication",
    "coordinators",
    "tier",
    "status",
    "bench-harness",
    "tuning",
    "cli",
    "broker",
    ".",
    "deploy",
    "tests",
];

/// Each crate's directory, and the workspace crates that it may import outside tests.
const ALLOWED_IMPORTS: &[(&str, &[&str])] = &[
    (
        ".",
        &[
            "millrace-cli",
            "millrace-config",
            "millrace-host",
            "millrace-logging",
            "millrace-replication",
            "millrace-server",
            "millrace-text",
            "millrace-uring",
        ],
    ),
    (
        "bench-harness",
        &[
            "millrace-client",
            "millrace-engine",
            "millrace-host",
            "millrace-io",
            "millrace-load",
            "millrace-net",
            "millrace-sasl",
            "millrace-store",
            "millrace-text",
            "millrace-uring",
            "millrace-wire",
        ],
    ),
    (
        "bench-harness/load",
        &[
            "millrace-client",
            "millrace-engine",
            "millrace-host",
            "millrace-net",
            "millrace-text",
            "millrace-uring",
            "millrace-wire",
        ],
    ),
    (
        "broker/config",
        &[
            "millrace-authorizer",
            "millrace-balance",
            "millrace-collections",
            "millrace-io",
            "millrace-logging",
            "millrace-net",
            "millrace-properties",
            "millrace-quorum",
            "millrace-replication",
            "millrace-sasl",
            "millrace-status",
            "millrace-store",
            "millrace-text",
            "millrace-tls",
            "millrace-wire",
        ],
    ),
    ("broker/logging", &["millrace-text"]),
    (
        "broker/server",
        &[
            "millrace-authorizer",
            "millrace-client",
            "millrace-collections",
            "millrace-config",
            "millrace-engine",
            "millrace-groups",
            "millrace-host",
            "millrace-host-checks",
            "millrace-io",
            "millrace-logging",
            "millrace-mirror",
            "millrace-net",
            "millrace-quorum",
            "millrace-replication",
            "millrace-sasl",
            "millrace-shard",
            "millrace-share",
            "millrace-status",
            "millrace-store",
            "millrace-text",
            "millrace-tier",
            "millrace-tls",
            "millrace-transactions",
            "millrace-turns",
            "millrace-uring",
            "millrace-wire",
        ],
    ),
    (
        "broker/shard",
        &[
            "millrace-authorizer",
            "millrace-balance",
            "millrace-blocks",
            "millrace-client",
            "millrace-collections",
            "millrace-config",
            "millrace-engine",
            "millrace-groups",
            "millrace-host",
            "millrace-host-checks",
            "millrace-io",
            "millrace-logging",
            "millrace-mirror",
            "millrace-net",
            "millrace-properties",
            "millrace-quorum",
            "millrace-replication",
            "millrace-sasl",
            "millrace-share",
            "millrace-status",
            "millrace-store",
            "millrace-text",
            "millrace-tier",
            "millrace-tls",
            "millrace-transactions",
            "millrace-uring",
            "millrace-wire",
        ],
    ),
    ("broker/turns", &["millrace-io", "millrace-shard", "millrace-uring"]),
    (
        "cli/admin",
        &[
            "millrace-authorizer",
            "millrace-balance",
            "millrace-blocks",
            "millrace-cli-base",
            "millrace-cli-records",
            "millrace-client",
            "millrace-collections",
            "millrace-engine",
            "millrace-host",
            "millrace-host-checks",
            "millrace-io",
            "millrace-mirror",
            "millrace-net",
            "millrace-properties",
            "millrace-quorum",
            "millrace-replication",
            "millrace-sasl",
            "millrace-status",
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
        "cli/base",
        &[
            "millrace-blocks",
            "millrace-client",
            "millrace-collections",
            "millrace-engine",
            "millrace-io",
            "millrace-net",
            "millrace-properties",
            "millrace-replication",
            "millrace-sasl",
            "millrace-text",
            "millrace-tier",
            "millrace-uring",
            "millrace-wire",
        ],
    ),
    (
        "cli/records",
        &[
            "millrace-blocks",
            "millrace-cli-base",
            "millrace-client",
            "millrace-collections",
            "millrace-engine",
            "millrace-net",
            "millrace-quorum",
            "millrace-text",
            "millrace-uring",
            "millrace-wire",
        ],
    ),
    ("collections", &[]),
    (
        "coordinators/groups",
        &[
            "millrace-collections",
            "millrace-engine",
            "millrace-io",
            "millrace-net",
            "millrace-replication",
            "millrace-text",
            "millrace-wire",
        ],
    ),
    (
        "coordinators/share",
        &["millrace-io", "millrace-net", "millrace-replication", "millrace-wire"],
    ),
    (
        "coordinators/transactions",
        &["millrace-collections", "millrace-io", "millrace-net", "millrace-wire"],
    ),
    ("deploy", &["millrace-cli"]),
    ("engine", &["millrace-io", "millrace-properties", "millrace-wire"]),
    ("engine/blocks", &["millrace-engine", "millrace-io"]),
    ("io", &[]),
    ("io/host", &[]),
    ("io/tcp", &[]),
    ("io/uring", &["millrace-host", "millrace-io", "millrace-tcp"]),
    ("net", &["millrace-io", "millrace-wire"]),
    (
        "net/client",
        &[
            "millrace-collections",
            "millrace-io",
            "millrace-net",
            "millrace-properties",
            "millrace-sasl",
            "millrace-tcp",
            "millrace-text",
            "millrace-tls",
            "millrace-wire",
        ],
    ),
    ("net/codegen", &[]),
    ("net/sasl", &[]),
    ("net/tls", &["millrace-io", "millrace-text"]),
    ("net/wire", &[]),
    ("replication", &["millrace-collections", "millrace-properties", "millrace-wire"]),
    ("replication/authorizer", &["millrace-replication"]),
    ("replication/balance", &["millrace-collections", "millrace-replication", "millrace-wire"]),
    (
        "replication/mirror",
        &[
            "millrace-collections",
            "millrace-net",
            "millrace-replication",
            "millrace-text",
            "millrace-wire",
        ],
    ),
    (
        "replication/quorum",
        &[
            "millrace-collections",
            "millrace-engine",
            "millrace-io",
            "millrace-net",
            "millrace-replication",
            "millrace-wire",
        ],
    ),
    ("status", &["millrace-net", "millrace-wire"]),
    (
        "tests/fuzz",
        &[
            "millrace-blocks",
            "millrace-codegen",
            "millrace-config",
            "millrace-engine",
            "millrace-groups",
            "millrace-io",
            "millrace-net",
            "millrace-replication",
            "millrace-sasl",
            "millrace-server",
            "millrace-shard",
            "millrace-tier",
            "millrace-tls",
            "millrace-wire",
        ],
    ),
    ("tests/oracle", &[]),
    ("tests/requests", &["millrace-engine", "millrace-net", "millrace-replication"]),
    (
        "tests/sim",
        &[
            "millrace-authorizer",
            "millrace-balance",
            "millrace-blocks",
            "millrace-codegen",
            "millrace-config",
            "millrace-engine",
            "millrace-groups",
            "millrace-io",
            "millrace-logging",
            "millrace-mirror",
            "millrace-net",
            "millrace-quorum",
            "millrace-replication",
            "millrace-requests",
            "millrace-shard",
            "millrace-status",
            "millrace-tier",
            "millrace-tls",
            "millrace-transactions",
            "millrace-wire",
            "millrace-world",
        ],
    ),
    ("tests/skip", &[]),
    ("tests/world", &["millrace-io", "millrace-tls"]),
    ("text", &[]),
    ("text/properties", &[]),
    (
        "tier",
        &[
            "millrace-blocks",
            "millrace-collections",
            "millrace-engine",
            "millrace-groups",
            "millrace-io",
            "millrace-properties",
            "millrace-quorum",
            "millrace-replication",
            "millrace-share",
            "millrace-wire",
        ],
    ),
    ("tier/store", &["millrace-io", "millrace-text", "millrace-tls"]),
    ("tuning", &["millrace-host", "millrace-host-checks", "millrace-load", "millrace-uring"]),
    ("tuning/checks", &["millrace-host", "millrace-status", "millrace-text", "millrace-uring"]),
];

/// Each component of a shard, and the other components that it may import.
const COMPONENTS: &[(&str, &[&str])] = &[
    ("context", &[]),
    ("network", &["context"]),
    ("replicas", &["context", "network"]),
    ("metadata", &["context", "network"]),
    ("upkeep", &["context", "network", "replicas"]),
    ("coordinators", &["context", "network", "replicas"]),
    ("mirrors", &["context", "network", "replicas", "coordinators"]),
    ("lifecycle", &["context", "network", "replicas", "upkeep", "metadata", "coordinators"]),
    ("api", &["context", "network", "replicas", "upkeep", "metadata", "coordinators"]),
];

/// The crates that perform no I/O.
const PURE_CRATES: &[&str] = &[
    "collections",
    "io",
    "net/wire",
    "engine",
    "tier",
    "net",
    "text/properties",
    "net/sasl",
    "text",
    "net/tls",
    "replication",
    "replication/authorizer",
    "replication/balance",
    "status",
    "coordinators/groups",
    "replication/mirror",
    "replication/quorum",
    "coordinators/share",
    "coordinators/transactions",
    "tests/world",
];

/// The functions that compare input with a secret: the file, and the start of the signature.
const SECRET_COMPARISONS: &[(&str, &str)] = &[
    ("net/sasl/src/secret.rs", "pub fn is("),
    ("net/sasl/src/plain.rs", "pub fn check("),
    ("net/sasl/src/scram/server.rs", "fn check("),
    ("net/sasl/src/client.rs", "pub fn on_challenge("),
];

/// The maximum length of a file, not counting tests.
const LINES_MAX: usize = 1200;

fn root() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR"))
}

fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// Returns the text before the first `marker`, or all of it if there is none.
fn before<'a>(text: &'a str, marker: &str) -> &'a str {
    text.split_once(marker).map_or(text, |(head, _)| head)
}

/// Returns the lines that are not comments.
fn code_lines(text: &str) -> impl Iterator<Item = &str> {
    text.lines().filter(|line| !line.trim_start().starts_with("//"))
}

/// Returns the Rust files below a directory. Skips nested crates and symbolic links.
fn rust_files(directory: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    let mut directories = vec![directory.to_path_buf()];
    while let Some(directory) = directories.pop() {
        let Ok(entries) = fs::read_dir(&directory) else { continue };
        for entry in entries.flatten() {
            let path = entry.path();
            if path.is_symlink() {
                continue;
            }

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

/// Returns the workspace crates in a manifest's `[dependencies]`.
fn imports(manifest: &str) -> Vec<String> {
    let mut is_dependencies = false;
    let mut names = Vec::new();
    for line in manifest.lines() {
        if line.starts_with('[') {
            is_dependencies = line == "[dependencies]";
        } else if is_dependencies && line.starts_with("millrace") {
            let name = line.split(['.', ' ', '=']).next().unwrap_or_default();
            names.push(name.to_owned());
        }
    }
    names
}

#[test]
fn crates_import_only_what_the_table_allows() {
    let table: BTreeMap<_, _> = ALLOWED_IMPORTS.iter().copied().collect();
    let workspace = read(&root().join("Cargo.toml"));
    let members: Vec<&str> = workspace
        .lines()
        .skip_while(|line| !line.starts_with("members"))
        .take_while(|line| !line.starts_with(']'))
        .filter_map(|line| line.trim().strip_prefix('"')?.strip_suffix("\","))
        .collect();
    assert!(members.len() > 8, "the members of the workspace were not found: {members:?}");

    for member in members {
        let allowed =
            table.get(member).unwrap_or_else(|| panic!("{member} is not in ALLOWED_IMPORTS"));
        for import in imports(&read(&root().join(member).join("Cargo.toml"))) {
            assert!(allowed.contains(&import.as_str()), "{member} may not import {import}");
        }
    }
}

#[test]
fn no_crate_imports_from_a_higher_directory() {
    let workspace = read(&root().join("Cargo.toml"));
    let directory_of = |name: &str| {
        let (_, rest) = workspace.split_once(&format!("\n{name} = {{ path = \"")).expect(name);
        before(rest, "\"")
    };
    let layer_of = |directory: &str| {
        let layer = LAYERS.iter().position(|layer| *layer == before(directory, "/"));
        layer.unwrap_or_else(|| panic!("{directory} is not in LAYERS"))
    };

    for (importer, allowed) in ALLOWED_IMPORTS {
        for name in *allowed {
            let imported = directory_of(name);
            assert!(layer_of(imported) <= layer_of(importer), "{importer} is below {imported}");
        }
    }
}

#[test]
fn only_the_driver_crate_uses_unsafe_and_io_uring() {
    for (directory, _) in ALLOWED_IMPORTS.iter().filter(|(directory, _)| *directory != "io/uring") {
        let directory = root().join(directory);
        let manifest = read(&directory.join("Cargo.toml"));
        // The root manifest lists the whole workspace's dependencies before its own package.
        let (_, package) = manifest.split_once("[package]").expect("a crate has a package");
        let uses_io_uring = package.lines().any(|line| line.starts_with("io-uring"));
        assert!(!uses_io_uring, "{} depends on io-uring", directory.display());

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
fn pure_crates_use_no_clock_disk_or_thread() {
    // clippy.toml forbids the calls, but a crate can override that file.
    const WORDS: &[&str] =
        &["std::net::TcpStream", "std::thread", "std::time::Instant", "std::fs", "HashMap"];

    for directory in PURE_CRATES {
        for path in rust_files(&root().join(directory).join("src")) {
            let text = read(&path);
            let code = before(&text, "#[cfg(test)]");
            for word in WORDS {
                let is_used = code_lines(code).any(|line| line.contains(word));
                assert!(!is_used, "{} uses {word}", path.display());
            }
        }
    }
}

/// In CVE-2021-38153, the time of a comparison revealed how many bytes of a password were right.
/// Timing cannot be tested reliably, so this test reads the code.
#[test]
fn secrets_are_compared_in_constant_time() {
    for (path, start) in SECRET_COMPARISONS {
        let text = read(&root().join(path));
        let function = text.split(start).nth(1).and_then(|rest| rest.split("\n    }\n").next());
        let is_constant = function.is_some_and(|function| function.contains(".ct_eq("));
        assert!(is_constant, "{path}: `{start}` does not compare by ct_eq");
    }

    let directories =
        ALLOWED_IMPORTS.iter().map(|(directory, _)| root().join(directory).join("src"));
    for path in directories.flat_map(|directory| rust_files(&directory)) {
        let text = read(&path);
        let code = before(&text, "#[cfg(test)]");
        // The plain text of a secret must not be compared either.
        let compared = code.lines().find(|line| {
            line.contains("reveal()")
                && [" == ", " != "].iter().any(|operator| line.contains(operator))
        });
        assert!(compared.is_none(), "{}: {compared:?}", path.display());
    }
}

#[test]
fn files_have_a_header_and_a_limited_length() {
    let mut count = 0;
    for (directory, _) in ALLOWED_IMPORTS {
        for path in rust_files(&root().join(directory)) {
            let text = read(&path);
            count += 1;
            assert!(text.starts_with("//!"), "{} does not start with `//!`", path.display());

            let is_test = path.components().any(|part| part.as_os_str() == "tests")
                || path.ends_with("tests.rs");
            let code = before(&text, "#[cfg(test)]\nmod tests");
            let lines = code.lines().count();
            assert!(is_test || lines <= LINES_MAX, "{} has {lines} lines", path.display());
        }
    }

    assert!(count > 100, "only {count} files were found");
}

/// Resolves a path that occurs in the module `from`. Returns its longest prefix that is a file.
fn file_of<'a>(files: &'a BTreeMap<String, String>, from: &str, path: &str) -> Option<&'a str> {
    let mut parts: Vec<&str> = from.split("::").collect();
    for part in path.split("::") {
        match part {
            "crate" => parts.clear(),
            "super" => {
                parts.pop();
            }
            name => parts.push(name),
        }
    }

    (1..=parts.len())
        .rev()
        .find_map(|count| files.get_key_value(&parts[..count].join("::")))
        .map(|(name, _)| name.as_str())
}

/// Returns the `crate::` and `super::` paths outside tests, with one path per item of a list.
fn paths(text: &str) -> Vec<String> {
    // A re-export is not a dependency.
    let code = code_lines(before(text, "\n#[cfg(test)]"))
        .filter(|line| !line.starts_with("pub use") && !line.starts_with("pub(crate) use"));
    let code = code.collect::<Vec<_>>().join(" ");

    let mut paths = Vec::new();
    for prefix in ["crate::", "super::"] {
        for (position, _) in code.match_indices(prefix) {
            let rest = &code[position..];
            let is_path = |character: char| {
                character.is_alphanumeric() || character == '_' || character == ':'
            };
            let end = rest.find(|character| !is_path(character)).unwrap_or(rest.len());
            let (path, after) = rest.split_at(end);

            let list = after.strip_prefix('{').and_then(|list| list.split('}').next());
            let items = list.unwrap_or_default().split(',').map(str::trim);
            paths.extend(items.map(|item| format!("{}::{item}", path.trim_end_matches(':'))));
        }
    }
    paths
}

#[test]
fn shard_components_import_only_the_components_below_them() {
    let directory = root().join("broker/shard/src");
    let files = rust_files(&directory);
    assert!(files.len() > 100, "the shard's files were not found");

    for path in files {
        let name = path.strip_prefix(&directory).expect("a path below it").with_extension("");
        let component = name.iter().next().expect("it has a name").to_string_lossy();
        if component == "lib" || component == "shard" || component == "decoders" {
            continue;
        }
        // The other modules hold the state that the shards share, and import no component.
        let allowed = COMPONENTS.iter().find(|(candidate, _)| *candidate == component);
        let allowed = allowed.map_or(&[][..], |(_, allowed)| allowed);

        let text = read(&path);
        let code = before(&text, "#[cfg(test)]\nmod tests");
        for line in code_lines(code) {
            // A relative path could leave the component without naming `crate`.
            let levels = line.matches("super::").count();
            assert!(levels < name.iter().count(), "{}: {line}", path.display());

            for rest in line.split("crate::").skip(1) {
                let imported = rest
                    .split(|character: char| !character.is_alphanumeric())
                    .next()
                    .unwrap_or_default();
                let is_component =
                    imported == "shard" || COMPONENTS.iter().any(|(name, _)| *name == imported);
                let is_allowed =
                    !is_component || imported == component || allowed.contains(&imported);
                assert!(is_allowed, "{} may not import this: {line}", path.display());
            }
        }
    }
}

#[test]
fn shard_components_keep_their_fields_private() {
    for (component, _) in &COMPONENTS[1..] {
        let text = read(&root().join(format!("broker/shard/src/{component}.rs")));
        let name = component[..1].to_uppercase() + &component[1..];
        let (_, rest) = text.split_once(&format!("struct {name} {{")).expect(component);
        let (fields, _) = rest.split_once("\n}").expect(component);

        assert!(!fields.contains("\n    pub"), "{name} has a field that is not private");
    }
}

#[test]
fn engine_imports_have_no_cycle() {
    let directory = root().join("engine/src");
    let files: BTreeMap<String, String> = rust_files(&directory)
        .iter()
        .filter(|path| !path.ends_with("lib.rs") && !path.ends_with("tests.rs"))
        .map(|path| {
            let name = path.strip_prefix(&directory).expect("a path below it").with_extension("");
            (name.to_string_lossy().replace('/', "::"), read(path))
        })
        .collect();
    assert!(files.len() > 40, "the engine's files were not found");

    let mut remaining: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (name, text) in &files {
        let mut imports: Vec<&str> =
            paths(text).iter().filter_map(|path| file_of(&files, name, path)).collect();
        imports.retain(|other| other != name);
        remaining.insert(name, imports);
    }

    // Removing the leaves repeatedly leaves only the cycles and the files that import them.
    loop {
        let leaves: Vec<&str> = remaining
            .iter()
            .filter(|(_, imports)| imports.iter().all(|other| !remaining.contains_key(other)))
            .map(|(name, _)| *name)
            .collect();
        if leaves.is_empty() {
            break;
        }
        remaining.retain(|name, _| !leaves.contains(name));
    }

    let names = remaining.keys().copied().collect::<Vec<_>>();
    assert!(names.is_empty(), "these are in an import cycle, or depend on one: {names:?}");
}

/// A panel or alert with a misspelled metric fails silently.
#[test]
fn dashboards_and_alerts_use_documented_metrics() {
    let table = read(&root().join("docs/METRICS.md"));
    let is_in_name = |character: char| character.is_ascii_alphanumeric() || character == '_';

    let mut count = 0;
    for path in ["deploy/monitoring/grafana.json", "deploy/monitoring/alerts.yml"] {
        let text = read(&root().join(path));
        // All other words are Prometheus functions and labels.
        let names = text
            .split(|character| !is_in_name(character))
            .filter(|word| ["millrace_", "process_"].iter().any(|prefix| word.starts_with(prefix)));
        for name in names {
            let family =
                ["_bucket", "_count", "_sum"].iter().find_map(|suffix| name.strip_suffix(suffix));
            let is_documented = |name: &str| table.contains(&format!("`{name}`"));
            assert!(is_documented(name) || family.is_some_and(is_documented), "{path}: {name}");
            count += 1;
        }
    }

    assert!(count > 50, "only {count} metrics were found");
}

#[test]
fn every_alert_has_a_test_and_a_runbook() {
    let names = |path: &str, prefix: &str| {
        let text = read(&root().join(path));
        let names = text.lines().filter_map(|line| line.trim().strip_prefix(prefix));
        names.map(str::to_owned).collect::<BTreeSet<_>>()
    };

    let alerts = names("deploy/monitoring/alerts.yml", "- alert: ");
    assert!(!alerts.is_empty());
    assert_eq!(alerts, names("tests/interop/alert_tests.yml", "- alertname: "));
    assert_eq!(alerts, names("docs/ALERTS.md", "## "));
}
