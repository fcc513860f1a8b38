//! The level of each logger: parsed from a filter at startup, changed through `BROKER_LOGGER`.

use std::sync::atomic::{AtomicU8, Ordering};

use tracing::Metadata;
use tracing::level_filters::LevelFilter;

use super::target;

/// A level as Kafka names it: an index into [`LEVELS`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogLevel(u8);

/// `FATAL` filters like `OFF`, because the line that explains an exit is always written.
const LEVELS: [(&str, LevelFilter); 7] = [
    ("OFF", LevelFilter::OFF),
    ("FATAL", LevelFilter::OFF),
    ("ERROR", LevelFilter::ERROR),
    ("WARN", LevelFilter::WARN),
    ("INFO", LevelFilter::INFO),
    ("DEBUG", LevelFilter::DEBUG),
    ("TRACE", LevelFilter::TRACE),
];

impl LogLevel {
    const OFF: Self = Self(0);
    const INFO: Self = Self(4);
    const TRACE: Self = Self(6);

    /// Looks a level up by its upper-case name.
    pub fn from_name(name: &str) -> Option<Self> {
        (0..).take(LEVELS.len()).map(Self).find(|level| level.name() == name)
    }

    /// The upper-case name of the level.
    pub const fn name(self) -> &'static str {
        let (name, _) = LEVELS[self.0 as usize];
        name
    }

    /// Parses a level of a filter: a name in any case, or a number as in `RUST_LOG`.
    fn parse(text: &str) -> Option<Self> {
        match text.parse::<u8>() {
            Ok(0) => Some(Self::OFF),
            // `RUST_LOG` has no number for `FATAL`.
            Ok(number @ 1..=5) => Some(Self(number + 1)),
            _ => Self::from_name(&text.to_ascii_uppercase()),
        }
    }
}

/// Marks a logger that follows the root logger.
const INHERITED: u8 = u8::MAX;

/// The levels of the root logger and of every target. All shards share one instance.
#[derive(Debug)]
pub struct LogLevels {
    root: AtomicU8,
    /// One entry for each of [`target::ALL`].
    targets: [AtomicU8; target::ALL.len()],
}

impl Default for LogLevels {
    fn default() -> Self {
        Self { root: LogLevel::INFO.0.into(), targets: target::ALL.map(|_| INHERITED.into()) }
    }
}

impl LogLevels {
    /// The logger whose level applies to all loggers without a level of their own.
    pub const ROOT: &str = "root";

    /// Parses a filter such as `warn,millrace.quorum=debug`. The longest matching prefix sets a
    /// logger's level. A bare level is that of the root logger, and a bare logger logs everything.
    ///
    /// Returns `None` if the syntax is wrong or a directive matches no logger.
    pub fn parse(filter: &str) -> Option<Self> {
        let directives = filter.split(',').map(str::trim).filter(|text| !text.is_empty());
        let mut directives = directives.map(Self::parse_directive).collect::<Option<Vec<_>>>()?;
        // Longer prefixes are applied later, so they overwrite the shorter ones.
        directives.sort_by_key(|(prefix, _)| prefix.len());

        let levels = Self::default();
        for (prefix, level) in directives {
            let mut matching = levels.all().filter(|(name, _)| name.starts_with(prefix)).peekable();
            // A directive that matches no logger makes the whole filter invalid.
            matching.peek()?;
            for slot in matching.filter_map(|(name, _)| levels.slot(name)) {
                slot.store(level.0, Ordering::Relaxed);
            }
        }
        Some(levels)
    }

    /// Parses `LOGGER=LEVEL`, `LEVEL` or `LOGGER` into a prefix of logger names and a level.
    fn parse_directive(directive: &str) -> Option<(&str, LogLevel)> {
        if let Some((logger, level)) = directive.split_once('=') {
            return Some((logger.trim(), LogLevel::parse(level.trim())?));
        }

        match LogLevel::parse(directive) {
            Some(level) => Some((Self::ROOT, level)),
            None => Some((directive, LogLevel::TRACE)),
        }
    }

    /// Every logger with its effective level.
    pub fn all(&self) -> impl Iterator<Item = (&'static str, LogLevel)> {
        target::ALL.into_iter().chain([Self::ROOT]).map(|name| (name, self.effective(name)))
    }

    /// Whether a logger has this name.
    pub fn contains(&self, logger: &str) -> bool {
        self.slot(logger).is_some()
    }

    /// Sets a logger's level. `None` makes it follow the root logger, or resets the root logger to
    /// `INFO`. An unknown logger is ignored.
    pub fn set(&self, logger: &str, level: Option<LogLevel>) {
        let Some(slot) = self.slot(logger) else { return };
        let unset = if logger == Self::ROOT { LogLevel::INFO.0 } else { INHERITED };
        slot.store(level.map_or(unset, |level| level.0), Ordering::Relaxed);
        tracing::callsite::rebuild_interest_cache();
    }

    pub(super) fn enables(&self, metadata: &Metadata<'_>) -> bool {
        let LogLevel(index) = self.effective(metadata.target());
        let (_, filter) = LEVELS[usize::from(index)];
        metadata.target() == target::FATAL || *metadata.level() <= filter
    }

    fn effective(&self, logger: &str) -> LogLevel {
        let own = self.slot(logger).map(|slot| slot.load(Ordering::Relaxed));
        let own = own.filter(|level| *level != INHERITED);
        LogLevel(own.unwrap_or_else(|| self.root.load(Ordering::Relaxed)))
    }

    fn slot(&self, logger: &str) -> Option<&AtomicU8> {
        if logger == Self::ROOT {
            return Some(&self.root);
        }
        target::ALL.iter().position(|name| *name == logger).map(|index| &self.targets[index])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(levels: &LogLevels) -> [&'static str; 3] {
        [LogLevels::ROOT, target::QUORUM, target::STORAGE]
            .map(|logger| levels.effective(logger).name())
    }

    #[test]
    fn the_longest_prefix_sets_the_level() {
        for (filter, expected) in [
            ("", ["INFO", "INFO", "INFO"]),
            ("WARN", ["WARN", "WARN", "WARN"]),
            ("millrace.quorum=debug", ["INFO", "DEBUG", "INFO"]),
            ("millrace.quorum=off, millrace=trace, error,", ["ERROR", "OFF", "TRACE"]),
        ] {
            assert_eq!(names(&LogLevels::parse(filter).unwrap()), expected, "{filter}");
        }
    }

    #[test]
    fn a_misspelled_level_or_logger_is_rejected() {
        for filter in ["inf", "millrace.quorum=loud", "millrace.qourum=debug", "a=b=c"] {
            assert!(LogLevels::parse(filter).is_none(), "{filter}");
        }
    }

    #[test]
    fn a_logger_follows_the_root_unless_it_has_its_own_level() {
        let levels = LogLevels::default();
        levels.set(target::QUORUM, LogLevel::from_name("DEBUG"));
        levels.set(LogLevels::ROOT, LogLevel::from_name("FATAL"));
        assert_eq!(names(&levels), ["FATAL", "DEBUG", "FATAL"]);

        levels.set(target::QUORUM, None);
        assert_eq!(names(&levels), ["FATAL"; 3]);
    }

    #[test]
    fn no_target_is_a_prefix_of_another() {
        for name in target::ALL {
            assert_eq!(
                target::ALL.iter().filter(|other| other.starts_with(name)).count(),
                1,
                "{name}"
            );
        }
    }
}
