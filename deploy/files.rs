//! Checks the packaged configuration files against the broker's table of settings.

#![forbid(unsafe_code)]

use millrace_config::tables::broker_key;
use millrace_config::{Inputs, load};

const SERVER: &str = include_str!("server.properties");
const CONTAINER: &str = include_str!("container.properties");

/// Returns the `name=value` pairs on lines that start with `prefix`, and skips prose.
fn settings<'a>(file: &'a str, prefix: &str) -> Vec<(&'a str, &'a str)> {
    let is_name = |name: &str| name.contains('.') && !name.contains([' ', '#', ':']);
    file.lines()
        .filter_map(|line| line.strip_prefix(prefix)?.split_once('='))
        .filter(|(name, _)| is_name(name))
        .collect()
}

#[test]
fn commented_settings_show_their_defaults() {
    let defaults = settings(SERVER, "#");
    assert!(defaults.len() > 10, "only {defaults:?}");

    for (name, value) in defaults {
        let key = broker_key(name).unwrap_or_else(|| panic!("nobody knows {name}"));
        assert_eq!(key.default, Some(value), "{name}");
    }
}

#[test]
fn every_setting_is_known_and_has_an_effect() {
    let commented = settings(SERVER, "#   ").into_iter().chain(settings(SERVER, "#"));
    let lines: Vec<String> = commented.map(|(name, value)| format!("{name}={value}\n")).collect();
    let uncommented = lines.concat();

    for file in [SERVER, CONTAINER, &format!("{SERVER}\n{uncommented}")] {
        let loaded = load(&Inputs { file: Some(file), ..Inputs::default() }).expect("accepted");
        assert_eq!(loaded.warnings, [""; 0]);
        assert_eq!(loaded.accepted, [""; 0]);
    }
}
