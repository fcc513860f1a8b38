//! The writer of the Prometheus text format 0.0.4. Decision 44 explains why it is not a library.

use std::fmt::{Display, Write as _};

use super::metrics::Family;

/// The response to one scrape. Each sample belongs to the family that was begun last.
#[derive(Debug, Default)]
pub(super) struct Exposition {
    text: String,
    family: String,
}

// Writing to a `String` cannot fail, so the results are ignored.
impl Exposition {
    /// Begins a family, which is listed even if no sample follows.
    pub(super) fn begin(&mut self, family: &Family) {
        let Family { name, kind, help } = family;
        let help = help.replace('\\', r"\\");
        let _ = writeln!(self.text, "# HELP {name} {help}\n# TYPE {name} {kind}");
        self.family.clone_from(name);
    }

    /// Adds a family with one sample that has no labels.
    pub(super) fn scalar(&mut self, family: &Family, value: impl Display) {
        self.begin(family);
        self.sample(&[], value);
    }

    /// Adds a sample with the names and values of its labels.
    pub(super) fn sample(&mut self, labels: &[(&str, &str)], value: impl Display) {
        self.suffixed("", labels, &value);
    }

    /// Adds a sample whose name has a suffix, such as a histogram's `_sum`.
    pub(super) fn suffixed(&mut self, suffix: &str, labels: &[(&str, &str)], value: &dyn Display) {
        let text = &mut self.text;
        text.extend([self.family.as_str(), suffix]);

        for (index, &(name, label_value)) in labels.iter().enumerate() {
            text.extend([if index == 0 { "{" } else { "," }, name, "=\""]);
            for character in label_value.chars() {
                match character {
                    '\\' | '"' | '\n' => text.extend(character.escape_default()),
                    _ => text.push(character),
                }
            }
            text.push('"');
        }

        let end = if labels.is_empty() { "" } else { "}" };
        let _ = writeln!(text, "{end} {value}");
    }

    pub(super) fn into_text(self) -> String {
        self.text
    }

    /// Returns the lines that are not comments.
    #[cfg(test)]
    pub(super) fn samples(&self) -> Vec<&str> {
        self.text.lines().filter(|line| !line.starts_with('#')).collect()
    }
}
