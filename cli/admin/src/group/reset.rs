//! `millrace group reset` changes a group's committed offsets, or a share group's start offsets.
//!
//! It follows `kafka-consumer-groups.sh --reset-offsets`: nothing changes without `--execute`, the
//! group must have no members, and an offset outside the partition is clamped to its start or end.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::path::{Path, PathBuf};

use clap::Args;
use millrace_cli_base::cluster::Cluster;
use millrace_cli_base::connection::Common;
use millrace_cli_base::error::{CliError, Failures};
use millrace_cli_base::offsets::{EARLIEST, LATEST, offsets};
use millrace_cli_base::output::{self, objects, table};
use millrace_cli_base::selector::{SELECTOR, Selector, indexes};
use millrace_cli_base::{files, now_ms};
use millrace_client::group::GroupMember;
use millrace_collections::CollectTree as _;
use millrace_net::messages::metadata::MetadataResponseTopic;
use millrace_text::parse_java_duration;
use millrace_text::units::Unit;
use millrace_wire::TopicPartition;
use serde_json::{Value, json};

use super::{Offsets, committed, coordinator, listed, share};

const EXAMPLES: &str = "\
Examples:
  millrace group reset readers --to-earliest --topic orders          only print the plan
  millrace group reset readers --by-duration PT1H --all-topics --execute
  millrace group reset readers --to-latest --all-topics --export > offsets.csv
  millrace group reset readers --from-file offsets.csv --execute";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct Reset {
    /// The group ids.
    #[arg(required = true)]
    names: Vec<String>,
    #[command(flatten)]
    to: To,
    /// A topic or some of its partitions, as TOPIC or TOPIC:0,1,2; may be repeated.
    #[arg(long, value_name = SELECTOR, required_unless_present_any = ["all_topics", "from_file"])]
    topic: Vec<Selector>,
    /// Reset all topics for which the group has committed offsets.
    #[arg(long, conflicts_with = "topic")]
    all_topics: bool,
    /// Create a group that does not exist as a share group. An existing share group needs no flag.
    #[arg(long)]
    share: bool,
    /// Only print the new offsets (the default).
    #[arg(long, conflicts_with = "execute")]
    dry_run: bool,
    /// Commit the new offsets.
    #[arg(long)]
    execute: bool,
    /// Print the plan as CSV for --from-file: topic,partition,offset, preceded by the group if
    /// there are several.
    #[arg(long)]
    export: bool,
    #[command(flatten)]
    common: Common,
}

/// The mutually exclusive ways to choose the new offsets.
#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
#[expect(
    clippy::struct_field_names,
    reason = "the fields are the flags, which are named as in Kafka's tool"
)]
struct To {
    /// Reset to the log start offset.
    #[arg(long)]
    to_earliest: bool,
    /// Reset to the end of the partition.
    #[arg(long)]
    to_latest: bool,
    /// Keep the committed offset, or use the end of the partition if there is none.
    #[arg(long)]
    to_current: bool,
    /// Reset to this offset.
    #[arg(long, value_name = "OFFSET")]
    to_offset: Option<i64>,
    /// Move the committed offset by N; a negative N moves it back.
    #[arg(long, value_name = "N", allow_hyphen_values = true)]
    shift_by: Option<i64>,
    /// Reset to the first record that is no older than this duration, such as 7d, 1h30m or PT1H30M.
    #[arg(long, value_name = "DURATION", value_parser = duration_ms)]
    by_duration: Option<i64>,
    /// Reset to the first record at or after this time, such as 2026-01-31T12:00:00.000 (UTC unless
    /// an offset is given).
    #[arg(long, value_name = "TIME", value_parser = datetime_ms)]
    to_datetime: Option<i64>,
    /// Reset to the offsets in a CSV file written by --export.
    #[arg(long, value_name = "FILE")]
    from_file: Option<PathBuf>,
}

/// Partitions by topic.
type PartitionsByTopic = BTreeMap<String, Vec<i32>>;

const COLUMNS: [&str; 5] = ["group", "topic", "partition", "committed", "new_offset"];

impl Reset {
    pub(super) fn run(&self) -> Result<(), CliError> {
        let mut cluster = self.common.connect()?;
        let file_offsets = self.to.read_file(&self.names)?;

        let mut rows = Vec::new();
        let mut failures = Failures::default();
        for name in &self.names {
            match self.reset_one(&mut cluster, name, &file_offsets) {
                Ok(group_rows) => rows.extend(group_rows),
                Err(error) => failures.record(error)?,
            }
        }

        if !rows.is_empty() || failures.is_empty() {
            self.show(rows)?;
        }
        failures.into_result()
    }

    /// Resets one group, or only plans the reset. Returns rows for [`COLUMNS`]. `plan` has the
    /// offsets of `--from-file` by group.
    fn reset_one(
        &self,
        cluster: &mut Cluster,
        name: &str,
        plan: &BTreeMap<String, Offsets>,
    ) -> Result<Vec<Vec<Value>>, CliError> {
        let node = coordinator(cluster, name)?;
        let group = listed(cluster, node, name)?;
        check_inactive(name, group.as_ref().map(|group| group.group_state.as_str()))?;
        let is_share =
            group.map_or(self.share, |group| group.group_type.eq_ignore_ascii_case(share::TYPE));
        if self.share && !is_share {
            return Err(CliError::refused(format!("group {name} exists and is not a share group")));
        }

        let (before, group_partitions) = if is_share {
            let progress = share::progress(cluster, node, name)?;
            let mut group_partitions = PartitionsByTopic::new();
            for TopicPartition { topic, index } in progress.lags.into_keys() {
                group_partitions.entry(topic).or_default().push(index);
            }
            (progress.starts, group_partitions)
        } else {
            let before = committed(cluster, node, name)?;
            let group_partitions = keys(&before);
            (before, group_partitions)
        };
        let chosen = self.choose(cluster, name, group_partitions, plan)?;

        let mut after = Offsets::new();
        for (topic, partitions) in &chosen {
            let selector = Selector {
                topic: topic.clone(),
                partitions: partitions.iter().copied().collect_tree(),
            };
            let metadata = selector.resolve(cluster)?;
            let current = before.get(topic).cloned().unwrap_or_default();
            let from_file = plan.get(name).and_then(|plan| plan.get(topic));
            let new_offsets =
                self.to.offsets(cluster, &metadata, partitions, &current, from_file)?;
            after.insert(topic.clone(), new_offsets);
        }

        if self.execute && is_share {
            if !before.is_empty() {
                millrace_cli_base::output::warn(&format!(
                    "group {name} loses the acknowledgements and delivery counts of what is reset"
                ));
            }
            share::alter(cluster, node, name, &after)?;
        } else if self.execute {
            GroupMember::new(name).commit(cluster.node(node)?, &after)?;
        }

        let mut rows = Vec::new();
        for (topic, partitions) in &after {
            rows.extend(partitions.iter().map(|(index, offset)| {
                let committed = before.get(topic).and_then(|offsets| offsets.get(index));
                vec![json!(name), json!(topic), json!(index), json!(committed), json!(offset)]
            }));
        }
        Ok(rows)
    }

    /// Returns the partitions that the options select.
    fn choose(
        &self,
        cluster: &mut Cluster,
        group: &str,
        group_partitions: PartitionsByTopic,
        plan: &BTreeMap<String, Offsets>,
    ) -> Result<PartitionsByTopic, CliError> {
        let planned = match &self.to.from_file {
            Some(path) => Some(plan.get(group).ok_or_else(|| not_planned(path, group, plan))?),
            None => None,
        };
        if let Some(planned) = planned
            && self.topic.is_empty()
        {
            return Ok(keys(planned));
        }
        if self.all_topics {
            return if group_partitions.is_empty() {
                Err(CliError::refused(format!("group {group} has no committed offsets"))
                    .hint("name the topics with --topic instead"))
            } else {
                Ok(group_partitions)
            };
        }

        let mut chosen = PartitionsByTopic::new();
        for selector in &self.topic {
            let partitions = chosen.entry(selector.topic.clone()).or_default();
            partitions.extend(indexes(&selector.resolve(cluster)?));
            partitions.sort_unstable();
            partitions.dedup();
        }

        let Some(planned) = planned else { return Ok(chosen) };
        for (topic, partitions) in &mut chosen {
            let offsets = planned.get(topic);
            partitions.retain(|index| offsets.is_some_and(|offsets| offsets.contains_key(index)));
            if partitions.is_empty() {
                return Err(CliError::refused(format!(
                    "the file has no offset for group {group} in the selected partitions of {topic}"
                )));
            }
        }
        Ok(chosen)
    }

    fn show(&self, rows: Vec<Vec<Value>>) -> Result<(), CliError> {
        if self.export {
            let with_group = self.names.len() > 1;
            return output::data(csv(&rows, with_group).as_bytes());
        }
        if self.common.output().is_json() {
            return output::json(&objects(&COLUMNS, rows));
        }

        output::line(&table(&COLUMNS, &rows))?;
        if !self.execute {
            self.common.output().not_executed()?;
        }
        Ok(())
    }
}

impl To {
    /// Returns the new offsets for some partitions of a topic. `current` holds the committed offsets.
    fn offsets(
        &self,
        cluster: &mut Cluster,
        topic: &MetadataResponseTopic,
        partitions: &[i32],
        current: &BTreeMap<i32, i64>,
        from_file: Option<&BTreeMap<i32, i64>>,
    ) -> Result<BTreeMap<i32, i64>, CliError> {
        let name = topic.name.as_deref().unwrap_or_default();
        let starts = offsets(cluster, topic, partitions, EARLIEST)?;
        let ends = offsets(cluster, topic, partitions, LATEST)?;
        let at_time = match self.time_ms() {
            Some(time) => offsets(cluster, topic, partitions, time)?,
            None => BTreeMap::new(),
        };

        let mut new_offsets = BTreeMap::new();
        for index in partitions {
            let start = starts[index];
            let end = ends[index];
            let committed = current.get(index).copied();
            let offset = if self.to_earliest {
                start
            } else if self.to_latest {
                end
            } else if self.to_current {
                committed.unwrap_or(end)
            } else if let Some(shift) = self.shift_by {
                let committed = committed.ok_or_else(|| {
                    CliError::refused(format!(
                        "{name} partition {index} has no committed offset to shift"
                    ))
                })?;
                committed.saturating_add(shift)
            } else if let Some(offset) = at_time.get(index) {
                // A negative offset means that no record is that recent.
                if *offset < 0 { end } else { *offset }
            } else {
                let given = from_file.and_then(|offsets| offsets.get(index)).copied();
                self.to_offset.or(given).or(committed).unwrap_or(end)
            };
            new_offsets.insert(*index, clamp(name, *index, offset, start, end));
        }
        Ok(new_offsets)
    }

    /// Returns the timestamp that `--by-duration` or `--to-datetime` selects.
    fn time_ms(&self) -> Option<i64> {
        let ago = self.by_duration.map(|duration| now_ms().saturating_sub(duration));
        // ListOffsets gives negative timestamps special meanings, such as the end.
        ago.or(self.to_datetime).map(|ms| ms.max(0))
    }

    /// Reads the offsets in `--from-file`, by group.
    fn read_file(&self, names: &[String]) -> Result<BTreeMap<String, Offsets>, CliError> {
        let Some(path) = &self.from_file else { return Ok(BTreeMap::new()) };
        let text = files::read_text(path)?;
        let only = if let [only] = names { Some(only.as_str()) } else { None };
        parse_csv(&text, only).map_err(|line| {
            CliError::usage(format!(
                "{}: line {line} is not [group,]topic,partition,offset",
                path.display()
            ))
        })
    }
}

/// Returns the error for a group that has no line in `--from-file`.
fn not_planned(path: &Path, group: &str, plan: &BTreeMap<String, Offsets>) -> CliError {
    let error = CliError::refused(format!("{} has no offsets for group {group}", path.display()));
    match plan.keys().next() {
        Some(other) => error.hint(format!(
            "its lines name other groups, such as {other}; a line without a group applies to any"
        )),
        None => error.hint("it is empty"),
    }
}

fn keys(offsets: &Offsets) -> PartitionsByTopic {
    offsets
        .iter()
        .map(|(topic, partitions)| (topic.clone(), partitions.keys().copied().collect()))
        .collect_tree()
}

/// Fails if the group has members, because their next commit would overwrite the reset.
fn check_inactive(name: &str, state: Option<&str>) -> Result<(), CliError> {
    match state {
        None | Some("Empty" | "Dead") => Ok(()),
        Some(state) => Err(CliError::refused(format!(
            "group {name} is {state}: offsets can be reset only while it has no members"
        ))
        .hint("stop the group's consumers first; `millrace group describe` shows them")),
    }
}

/// Clamps an offset to the partition's range, and warns if that changes it.
fn clamp(topic: &str, index: i32, offset: i64, first: i64, last: i64) -> i64 {
    let clamped = offset.clamp(first, last.max(first));
    if clamped != offset {
        let end = if offset < clamped { "below the first" } else { "beyond the last" };
        output::warn(&format!(
            "{topic} partition {index}: offset {offset} is {end} offset; using {clamped}"
        ));
    }
    clamped
}

/// Formats rows as the CSV of Kafka's tool. Topic names contain no character that needs quoting.
fn csv(rows: &[Vec<Value>], with_group: bool) -> String {
    let mut out = String::new();
    for row in rows {
        let [group, topic, partition, _, offset] = row.as_slice() else {
            debug_assert!(false, "a row has one cell for each column");
            continue;
        };
        if with_group {
            out.push_str(&quoted(group.as_str().unwrap_or_default()));
            out.push(',');
        }
        let topic = topic.as_str().unwrap_or_default();
        // Writing to a String cannot fail.
        let _ = writeln!(out, "{topic},{partition},{offset}");
    }
    out
}

/// Quotes a CSV field if RFC 4180 requires it.
fn quoted(field: &str) -> String {
    if field.contains([',', '"', '\n', '\r']) {
        format!("\"{}\"", field.replace('"', "\"\""))
    } else {
        field.to_owned()
    }
}

/// Parses the output of [`csv`] or of Kafka's tool into offsets by group. Lines without a group
/// belong to `only`. The error is the number of the first invalid line.
fn parse_csv(text: &str, only: Option<&str>) -> Result<BTreeMap<String, Offsets>, usize> {
    let mut offsets: BTreeMap<String, Offsets> = BTreeMap::new();
    for (line, number) in text.lines().zip(1..) {
        if line.trim().is_empty() {
            continue;
        }

        // The line is split from the right, because a group id may contain commas.
        let mut fields = line.rsplitn(3, ',');
        let mut next = || fields.next().ok_or(number);
        let offset: i64 = unquoted(next()?).parse().map_err(|_| number)?;
        let partition: i32 = unquoted(next()?).parse().map_err(|_| number)?;
        let rest = next()?;
        let (group, topic) = match (only, rest.rsplit_once(',')) {
            (_, Some((group, topic))) => (unquoted(group), unquoted(topic)),
            (Some(only), None) => (only.to_owned(), unquoted(rest)),
            (None, None) => return Err(number),
        };

        offsets.entry(group).or_default().entry(topic).or_default().insert(partition, offset);
    }
    Ok(offsets)
}

fn unquoted(field: &str) -> String {
    let field = field.trim();
    match field.strip_prefix('"').and_then(|field| field.strip_suffix('"')) {
        Some(inner) => inner.replace("\"\"", "\""),
        None => field.to_owned(),
    }
}

/// Parses a duration with units, or one of ISO 8601, into milliseconds.
fn duration_ms(text: &str) -> Result<i64, String> {
    let ms = Unit::MILLISECONDS.convert(text).ok().or_else(|| parse_java_duration(text));
    ms.ok_or_else(|| format!("'{text}' is not a duration such as 7d, 1h30m, P7D or PT10.5S"))
}

fn datetime_ms(text: &str) -> Result<i64, String> {
    millrace_cli_base::time::parse(text).ok_or_else(|| {
        format!(
            "'{text}' is not a time such as 2026-01-31T12:00:00.000Z or 2026-01-31T12:00:00+02:00"
        )
    })
}

#[cfg(test)]
mod tests {
    use clap::FromArgMatches as _;

    use super::*;

    #[test]
    fn times_before_1970_select_the_first_record() {
        for flag in ["--to-datetime=1969-12-31T23:59:59.999", "--by-duration=99999w"] {
            let command = To::augment_args(clap::Command::new("reset"));
            let matches = command.try_get_matches_from(["reset", flag]).unwrap();
            assert_eq!(To::from_arg_matches(&matches).unwrap().time_ms(), Some(0), "{flag}");
        }
    }

    #[test]
    fn csv_export_round_trips() {
        let row = |group: &str, offset: i64| {
            vec![json!(group), json!("t"), json!(1), json!(null), json!(offset)]
        };
        let one = csv(&[row("g", 5)], false);
        assert_eq!(one, "t,1,5\n");
        assert_eq!(parse_csv(&one, Some("g")).unwrap()["g"]["t"][&1], 5);
        assert_eq!(parse_csv(&one, None), Err(1));

        let two = csv(&[row("g", 5), row("a,\"b", 6)], true);
        assert_eq!(two, "g,t,1,5\n\"a,\"\"b\",t,1,6\n");
        let read = parse_csv(&two, None).unwrap();
        assert_eq!((read["g"]["t"][&1], read["a,\"b"]["t"][&1]), (5, 6));
        assert_eq!(parse_csv("t,x,5\n", Some("g")), Err(1));
    }

    #[test]
    fn malformed_quotes_are_refused_and_spaces_around_quotes_are_not() {
        assert_eq!(parse_csv(r#"t,0,"12"#, Some("g")), Err(1));
        assert_eq!(parse_csv(r#"t,0,"5"7"#, Some("g")), Err(1));
        assert_eq!(parse_csv(r#"t, "0", "5""#, Some("g")).unwrap()["g"]["t"][&0], 5);
    }
}
