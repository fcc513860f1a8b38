//! The results of the checks.

/// The severity of a finding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Grade {
    /// The setting is fine.
    Good,
    /// A change would improve performance.
    Advice,
    /// The broker will be slow or will stall occasionally.
    Warning,
    /// Data is at risk, or the broker cannot run.
    Fault,
}

impl Grade {
    /// Returns the text shown to users.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Good => "good",
            Self::Advice => "advice",
            Self::Warning => "warning",
            Self::Fault => "fault",
        }
    }
}

/// The role that can change a setting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// The user who starts the broker.
    User,
    /// The root user of this host.
    Root,
    /// The operator who runs the container or configures the cgroup.
    Container,
    /// The operator of the underlying hardware or hypervisor.
    Machine,
}

impl Role {
    /// Returns the text shown to users.
    pub const fn name(self) -> &'static str {
        match self {
            Self::User => "you",
            Self::Root => "root",
            Self::Container => "container operator",
            Self::Machine => "host operator",
        }
    }
}

/// A change that fixes a finding.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// A value to write to a file in `/proc` or `/sys`.
    Write {
        /// The absolute path of the file.
        path: String,
        /// The new value.
        value: String,
        /// A file that changes as a side effect. It either holds the same setting in another unit
        /// and is cleared, or the kernel derives it from this one.
        twin: Option<String>,
    },
    /// A directive in the broker's systemd unit.
    Unit {
        /// The name of the directive in `[Service]`.
        key: &'static str,
        /// The new value.
        value: String,
    },
}

impl Change {
    /// Creates a change of the sysctl with this dotted name.
    pub fn sysctl(name: &str, value: impl ToString) -> Self {
        Self::file(sysctl_path(name), value)
    }

    /// Records the sysctl that changes as a side effect.
    #[must_use]
    pub(crate) fn with_twin(mut self, name: &str) -> Self {
        if let Self::Write { twin, .. } = &mut self {
            *twin = Some(sysctl_path(name));
        }
        self
    }

    /// Creates a change of a file under `/sys`.
    pub fn file(path: impl Into<String>, value: impl ToString) -> Self {
        Self::Write { path: path.into(), value: value.to_string(), twin: None }
    }
}

pub(crate) fn sysctl_path(name: &str) -> String {
    format!("/proc/sys/{}", name.replace('.', "/"))
}

/// The result of one check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// The name of the check.
    pub name: &'static str,
    /// The severity.
    pub grade: Grade,
    /// The current state.
    pub current: String,
    /// The recommended state.
    pub recommended: String,
    /// The effect on a log broker.
    pub reason: &'static str,
    /// The role that can make the change.
    pub role: Role,
    /// The changes that fix the finding. The list is empty if manual action is required.
    pub changes: Vec<Change>,
}

/// The part of a [`Finding`] that does not depend on the host.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Recommendation {
    pub(crate) name: &'static str,
    pub(crate) recommended: &'static str,
    pub(crate) reason: &'static str,
    pub(crate) role: Role,
}

impl Recommendation {
    /// Creates the finding for the `current` state. A good one has no changes.
    pub(crate) fn finding(
        self,
        current: impl ToString,
        grade: Grade,
        changes: Vec<Change>,
    ) -> Finding {
        Finding {
            name: self.name,
            grade,
            current: current.to_string(),
            recommended: self.recommended.to_owned(),
            reason: self.reason,
            role: self.role,
            changes: if grade == Grade::Good { Vec::new() } else { changes },
        }
    }
}
