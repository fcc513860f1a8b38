//! Reads a workload from a YAML file.
//!
//! The keys are the names of flags, and the flags' parser reads the values, so a file and a command
//! line mean the same. A workload of the OpenMessaging Benchmark is first translated to flags.

mod openmessaging;

use std::path::Path;

use anyhow::{Context as _, Error, Result, anyhow, bail, ensure};
use clap::Parser;
use millrace_load::plan::Plan;
use millrace_text::decode::decode;
use serde_norway::{Mapping, Value};

use super::{PlanArgs, WarmupArgs};

/// The settings in a workload file.
#[derive(Parser)]
#[command(no_binary_name = true, disable_help_flag = true)]
pub(super) struct WorkloadFile {
    #[arg(long)]
    pub(super) name: Option<String>,
    #[arg(long, default_value = "")]
    pub(super) description: String,
    #[command(flatten)]
    warmup: WarmupArgs,
    #[command(flatten)]
    plan: PlanArgs,
}

impl WorkloadFile {
    /// Reads a file, to which the caller will apply `overrides`.
    pub(super) fn read(path: &Path, overrides: &PlanArgs) -> Result<Self> {
        let text = decode(&std::fs::read(path)?).map_err(Error::msg)?;
        let expected = "expected lines of `KEY: VALUE`; a log file belongs in --payload-file";
        // The parser's own error for another type would quote the whole file.
        let document: Value = serde_norway::from_str(&text).context(expected)?;
        let settings: Mapping = serde_norway::from_value(document).ok().context(expected)?;
        ensure!(!settings.is_empty(), "it has no settings");
        ensure!(
            !settings.contains_key("driverClass"),
            "it is an OpenMessaging driver file; give its settings as flags, such as --acks and --linger"
        );

        let directory = path.parent().unwrap_or(Path::new(""));
        // Only an OpenMessaging workload has this key.
        let flags = if settings.contains_key("partitionsPerTopic") {
            openmessaging::flags(&text, directory, overrides)?
        } else {
            flags(&settings, directory)?
        };

        Self::try_parse_from(flags).map_err(|error| {
            // The message ends with the usage of a command line, which does not apply to a file.
            let message = error.to_string();
            let lines = message.trim_start_matches("error: ").lines().map(str::trim);
            let lines = lines
                .take_while(|line| !line.starts_with("Usage:"))
                .filter(|line| !line.is_empty());
            anyhow!("{}", lines.collect::<Vec<_>>().join("; "))
        })
    }

    /// Returns `base` with the settings of the file.
    pub(super) fn over(&self, base: Plan) -> Result<Plan> {
        self.plan.over(self.warmup.over(base))
    }
}

/// Converts settings to flags. Paths are relative to `directory`.
fn flags(settings: &Mapping, directory: &Path) -> Result<Vec<String>> {
    let resolve = |path: &str| directory.join(path).display().to_string();
    let mut flags = Vec::new();

    for (key, value) in settings {
        let key = scalar(key)?.replace('_', "-");
        if let Some(is_set) = value.as_bool() {
            if is_set {
                flags.push(format!("--{key}"));
            }
            continue;
        }

        for value in values(value).with_context(|| format!("invalid {key}"))? {
            let value = match (key.as_str(), value.strip_prefix('@')) {
                ("payload-file" | "playback", _) => resolve(&value),
                ("content", Some(path)) => format!("@{}", resolve(path)),
                ("content", None) => match value.strip_prefix("whole:") {
                    Some(path) => format!("whole:{}", resolve(path)),
                    None => value,
                },
                _ => value,
            };
            flags.push(format!("--{key}={value}"));
        }
    }
    Ok(flags)
}

/// Returns the values of a flag. A list repeats the flag, and so does a mapping, with `KEY=VALUE`.
fn values(value: &Value) -> Result<Vec<String>> {
    if let Some(pairs) = value.as_mapping() {
        pairs
            .iter()
            .map(|(key, value)| Ok(format!("{}={}", scalar(key)?, scalar(value)?)))
            .collect()
    } else if let Some(items) = value.as_sequence() {
        items.iter().map(scalar).collect()
    } else {
        Ok(vec![scalar(value)?])
    }
}

fn scalar(value: &Value) -> Result<String> {
    match value {
        Value::String(text) => Ok(text.clone()),
        Value::Number(number) => Ok(number.to_string()),
        Value::Bool(is_set) => Ok(is_set.to_string()),
        Value::Null | Value::Sequence(_) | Value::Mapping(_) | Value::Tagged(_) => {
            bail!("expected text or a number")
        }
    }
}
