//! What a check says.

/// How bad something is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Grade {
    /// As it should be.
    Good,
    /// It would go better.
    Advice,
    /// The broker will be slow, or stand still now and then.
    Warning,
    /// Data is in danger, or the broker cannot work.
    Fault,
}

impl Grade {
    /// As it is shown.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Good => "good",
            Self::Advice => "advice",
            Self::Warning => "warning",
            Self::Fault => "fault",
        }
    }
}

/// Who can change it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Who {
    /// Whoever starts the broker.
    User,
    /// Whoever is root on this host.
    Root,
    /// Whoever runs the container or sets the control group.
    Container,
    /// Whoever runs the machine below this one.
    Machine,
}

impl Who {
    /// As it is shown.
    pub const fn name(self) -> &'static str {
        match self {
            Self::User => "you",
            Self::Root => "root",
            Self::Container => "who runs the container",
            Self::Machine => "who runs the machine",
        }
    }
}

/// What would mend it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// A value in a file of the kernel's.
    Write {
        /// Where, absolute.
        path: String,
        /// What.
        value: String,
        /// A file that changes with it: one that says the same in another unit, and is cleared, or one
        /// that the kernel chooses by this.
        twin: Option<String>,
    },
    /// A line in the service's unit.
    Unit {
        /// Its name in `[Service]`.
        key: &'static str,
        /// What.
        value: String,
    },
}

impl Change {
    /// A kernel parameter by its dotted name.
    pub fn sysctl(name: &str, value: impl ToString) -> Self {
        Self::file(sysctl_path(name), value)
    }

    /// The same, told of the kernel parameter that changes with it.
    #[must_use]
    pub fn beside(mut self, name: &str) -> Self {
        if let Self::Write { twin, .. } = &mut self {
            *twin = Some(sysctl_path(name));
        }
        self
    }

    /// A file below `/sys`.
    pub fn file(path: impl Into<String>, value: impl ToString) -> Self {
        Self::Write { path: path.into(), value: value.to_string(), twin: None }
    }
}

fn sysctl_path(name: &str) -> String {
    format!("/proc/sys/{}", name.replace('.', "/"))
}

/// One line of a check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// What was looked at.
    pub name: &'static str,
    /// How bad it is.
    pub grade: Grade,
    /// What is there.
    pub found: String,
    /// What should be.
    pub wanted: String,
    /// Why that matters to a log broker.
    pub why: &'static str,
    /// Who can change it.
    pub who: Who,
    /// What would mend it; nothing where only a person can.
    pub changes: Vec<Change>,
}

/// What is wanted of something, and why: the part of a finding that does not depend on the host.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Recommendation {
    pub(crate) name: &'static str,
    pub(crate) wanted: &'static str,
    pub(crate) why: &'static str,
    pub(crate) who: Who,
}

impl Recommendation {
    /// What was found, how bad that is, and what would mend it.
    pub(crate) fn found(self, found: impl ToString, grade: Grade, changes: Vec<Change>) -> Finding {
        let Self { name, wanted, why, who } = self;
        // What is good needs no change.
        let changes = if grade == Grade::Good { Vec::new() } else { changes };
        let (found, wanted) = (found.to_string(), wanted.to_owned());
        Finding { name, grade, found, wanted, why, who, changes }
    }
}

/// Bytes as people say them.
pub(crate) fn bytes_text(bytes: u64) -> String {
    const UNITS: [&str; 5] = ["B", "KiB", "MiB", "GiB", "TiB"];
    let (mut value, mut unit) = (bytes as f64, 0);
    while value >= 1024.0 && unit + 1 < UNITS.len() {
        value /= 1024.0;
        unit += 1;
    }
    let digits = usize::from(unit > 0 && value < 10.0 && value.fract() > 0.05);
    format!("{value:.digits$} {}", UNITS[unit])
}
