//! Records every case against Kafka, and checks a broker against the recording.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Context as _, Result};

use crate::cases;
use crate::compare::{self, Allowed, Difference};
use crate::corpus::{Corpus, Recorded, Response};
use crate::layout::Layouts;
use crate::mask::{MaskOptions, masked};
use crate::script::{Player, Script};

/// The settings of a broker that is checked. Kafka was recorded with the first two. The last postpones the
/// first retention check, which would delete the old records of whichever case is running.
pub const SETTINGS: [&str; 3] = [
    "group.initial.rebalance.delay.ms=0",
    "offsets.topic.num.partitions=4",
    "log.initial.task.delay.ms=3600000",
];

/// The result of one case.
#[derive(Debug)]
pub enum Outcome {
    /// Every field is equal, apart from the allowed differences.
    Equal {
        /// The number of differences that `allow.txt` covers.
        allowed: usize,
    },
    /// These fields differ and are not allowed to.
    Different(Vec<Mismatch>),
    /// The recording does not match the script, so the case must be recorded again.
    Stale(String),
    /// The script could not run to its end.
    Broken(String),
}

/// A field that differs from the newest Apache Kafka's.
#[derive(Debug)]
pub struct Mismatch {
    /// The request whose response differs.
    pub request: String,
    /// The field, with both values.
    pub difference: Difference,
    /// The values from older Apache Kafka versions, where they differ from the newest.
    pub older: Vec<(String, String)>,
}

/// The outcome of every case that ran.
#[derive(Debug, Default)]
pub struct Report {
    /// Case name and outcome, in order.
    pub cases: Vec<(String, Outcome)>,
    /// The entries of `allow.txt` that are unused or too broad. It is filled only if every case
    /// ran.
    pub unused: Vec<String>,
}

impl Report {
    /// Counts the cases that are equal or differ only as allowed.
    pub fn passed(&self) -> usize {
        self.cases.iter().filter(|(_, outcome)| matches!(outcome, Outcome::Equal { .. })).count()
    }

    /// Counts the cases that did not pass.
    pub fn failed(&self) -> usize {
        self.cases.len() - self.passed()
    }
}

/// Returns the directory of the recordings in this repository.
pub fn corpus_directory() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus")
}

/// The allowed differences of this repository.
pub fn allow_list() -> Result<Vec<Allowed>> {
    compare::allow_list(include_str!("../allow.txt"))
}

/// Returns the cases whose name contains `filter`.
pub fn select_cases(filter: &str) -> Vec<Script> {
    cases::all().into_iter().filter(|script| script.name.contains(filter)).collect()
}

/// The cases and APIs that Millrace does not support yet (`pending.txt`). They are recorded, but a
/// full check skips them. Naming a case runs all of it.
#[derive(Default)]
struct Pending {
    cases: Vec<&'static str>,
    apis: Vec<&'static str>,
}

impl Pending {
    /// Reads `pending.txt`. A run with a filter skips nothing, so its result is empty.
    fn read(filter: &str) -> Self {
        if !filter.is_empty() {
            return Self::default();
        }

        let listed = |kind: &str| {
            include_str!("../pending.txt")
                .lines()
                .filter_map(|line| line.strip_prefix(kind)?.strip_prefix(' '))
                .collect()
        };
        Self { cases: listed("case"), apis: listed("api") }
    }

    fn contains_case(&self, name: &str) -> bool {
        self.cases.iter().any(|prefix| name.starts_with(prefix))
    }

    fn contains_request(&self, request: &str) -> bool {
        self.apis.iter().any(|api| request.split(' ').next() == Some(api))
    }
}

/// Returns a name that distinguishes this run's topics from those of earlier runs.
fn run_name() -> String {
    let now =
        SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).map_or(0, |time| time.as_millis());
    format!("run{:010x}", now & 0xff_ffff_ffff)
}

/// Runs `script` and masks its replies.
fn play(player: &mut Player<'_>, script: &Script) -> Result<Recorded> {
    let exchanges = player.play(script)?;
    let options = MaskOptions {
        prefix: player.prefix(),
        only_own: script.only_own,
        records_throttling: script.records_throttling,
    };

    Ok(exchanges
        .into_iter()
        .map(|exchange| {
            let reply = masked(&exchange.api, &exchange.reply, options);
            Response { request: exchange.request, reply, older: Vec::new() }
        })
        .collect())
}

/// Runs the selected cases against the newest Apache Kafka at `bootstrap` and stores the responses.
///
/// With an empty `filter`, cases that no longer exist are removed from the recording. The
/// differences of older versions are kept for responses that did not change.
pub fn record(bootstrap: &str, filter: &str) -> Result<usize> {
    let layouts = Layouts::built_in()?;
    let directory = corpus_directory();
    let previous = Corpus::load(&directory)?;
    let mut corpus = if filter.is_empty() { Corpus::default() } else { previous.clone() };

    let mut player = Player::new(&layouts, bootstrap, &run_name());
    let scripts = select_cases(filter);
    let mut recorded = 0;
    for script in &scripts {
        match play(&mut player, script) {
            Ok(mut responses) => {
                let old_responses = previous.cases.get(&script.name).into_iter().flatten();
                for (response, old) in responses.iter_mut().zip(old_responses) {
                    if response.request == old.request && response.reply == old.reply {
                        response.older.clone_from(&old.older);
                    }
                }
                corpus.cases.insert(script.name.clone(), responses);
                recorded += 1;
            }
            Err(error) => println!("FAILED {}: {error:#}", script.name),
        }
    }

    corpus.save(&directory)?;
    anyhow::ensure!(recorded == scripts.len(), "{recorded} of {} cases recorded", scripts.len());
    Ok(recorded)
}

/// The number of runs of each case against an older Apache Kafka. A difference that appears in only
/// some runs is noise, not a version difference.
const OLDER_RUNS: usize = 3;

/// Runs the selected cases against the older Apache Kafka `version` at `bootstrap`, and stores the
/// fields in which it differs from the newest.
pub fn record_older(version: &str, bootstrap: &str, filter: &str) -> Result<usize> {
    let layouts = Layouts::built_in()?;
    let directory = corpus_directory();
    let mut corpus = Corpus::load(&directory)?;

    let mut recorded = 0;
    for script in &select_cases(filter) {
        let newest = corpus.cases.get_mut(&script.name);
        let newest = newest.with_context(|| format!("{} was never recorded", script.name))?;
        let differences = fewest_differences(&layouts, bootstrap, script, newest)?;

        for (response, differences) in newest.iter_mut().zip(differences) {
            response.older.retain(|(older_version, _)| older_version != version);
            for difference in differences {
                response.older.push((version.to_owned(), difference));
            }
        }
        recorded += 1;
    }

    corpus.save(&directory)?;
    Ok(recorded)
}

/// Runs a case up to `OLDER_RUNS` times. Returns the differing fields of each response, for the run
/// that was closest to `newest`.
fn fewest_differences(
    layouts: &Layouts,
    bootstrap: &str,
    script: &Script,
    newest: &Recorded,
) -> Result<Vec<Vec<Difference>>> {
    let mut fewest = Vec::new();
    let mut fewest_count = usize::MAX;
    for _ in 0..OLDER_RUNS {
        // Each run needs its own names, because groups outlive their case.
        let mut player = Player::new(layouts, bootstrap, &run_name());
        let Ok(older) = play(&mut player, script) else {
            // For example, the case's topic may use a setting that this version lacks.
            let mut differences = vec![Vec::new(); newest.len()];
            differences[0].push(Difference::new("the case", "can be played", "cannot be played"));
            return Ok(differences);
        };

        let differences = differences_by_response(newest, &older)
            .with_context(|| format!("{} has other requests now", script.name))?;
        let count = differences.iter().map(Vec::len).sum();
        if count < fewest_count {
            fewest = differences;
            fewest_count = count;
        }
        if count == 0 {
            break;
        }
    }
    Ok(fewest)
}

/// Returns the differing fields of each response, or `None` if the requests do not match.
fn differences_by_response(newest: &Recorded, older: &Recorded) -> Option<Vec<Vec<Difference>>> {
    let requests = newest.iter().map(|response| &response.request);
    if requests.ne(older.iter().map(|response| &response.request)) {
        return None;
    }

    let pairs = newest.iter().zip(older);
    Some(pairs.map(|(new, old)| compare::differences(&new.reply, &old.reply)).collect())
}

/// Runs the selected cases against the broker at `bootstrap` and compares with the recording.
pub fn check(
    bootstrap: &str,
    filter: &str,
    notify: &mut dyn FnMut(&str, &Outcome),
) -> Result<Report> {
    let layouts = Layouts::built_in()?;
    let corpus = Corpus::load(&corpus_directory())?;
    let allow = allow_list()?;

    let mut used = vec![BTreeSet::new(); allow.len()];
    let mut report = Report::default();
    let mut player = Player::new(&layouts, bootstrap, &run_name());
    let pending = Pending::read(filter);
    for script in select_cases(filter) {
        if pending.contains_case(&script.name) {
            continue;
        }

        let outcome = match (corpus.cases.get(&script.name), play(&mut player, &script)) {
            (None, _) => Outcome::Stale("never recorded".to_owned()),
            (_, Err(error)) => Outcome::Broken(format!("{error:#}")),
            (Some(kafka), Ok(other)) => {
                evaluate(&script.name, kafka, &other, &allow, &pending, &mut used)
            }
        };
        notify(&script.name, &outcome);
        report.cases.push((script.name, outcome));
    }

    // Only a run of all cases can show that an allow-list entry is unused.
    if filter.is_empty() {
        report.unused = unused(&allow, &used, &report.cases);
    }
    Ok(report)
}

/// Describes the allow-list entries that are broader than the actual differences.
/// `used` holds, for each entry, the cases in which it covered a difference.
fn unused(
    allow: &[Allowed],
    used: &[BTreeSet<String>],
    cases: &[(String, Outcome)],
) -> Vec<String> {
    let mut messages = Vec::new();
    for (entry, used) in allow.iter().zip(used) {
        if used.is_empty() {
            messages.push(format!("nothing differs so: {entry}"));
        }

        // An entry for a whole group need not apply to each of its cases.
        if entry.covers_whole_group() {
            continue;
        }
        let mut named = cases.iter().map(|(name, _)| name).filter(|name| entry.names_case(name));
        if let Some(name) = named.find(|name| !used.contains(*name)) {
            messages.push(format!("{name} does not differ so: {entry}"));
        }
    }
    messages
}

/// Compares a broker's responses with Kafka's, and adds the case to `used` for each allow-list
/// entry that covers a difference.
fn evaluate(
    case: &str,
    kafka: &Recorded,
    other: &Recorded,
    allow: &[Allowed],
    pending: &Pending,
    used: &mut [BTreeSet<String>],
) -> Outcome {
    let mut mismatches = Vec::new();
    let mut allowed = 0;
    for (index, Response { request, reply, older }) in kafka.iter().enumerate() {
        let Some(response) = other.get(index) else {
            return Outcome::Stale(format!("{} answers recorded", kafka.len()));
        };
        if response.request != *request {
            return Outcome::Stale(format!("recorded: {request}\n  sent: {}", response.request));
        }
        if pending.contains_request(request) {
            continue;
        }

        for difference in compare::differences(reply, &response.reply) {
            match compare::allowed(allow, case, &difference) {
                Some(entry) => {
                    used[entry].insert(case.to_owned());
                    allowed += 1;
                }
                None => {
                    let older = older
                        .iter()
                        .filter(|(_, older)| older.path == difference.path)
                        .map(|(version, older)| (version.clone(), older.other.clone()))
                        .collect();
                    mismatches.push(Mismatch { request: request.clone(), difference, older });
                }
            }
        }
    }

    if kafka.len() != other.len() {
        return Outcome::Stale(format!("{} answers recorded", kafka.len()));
    }
    if mismatches.is_empty() { Outcome::Equal { allowed } } else { Outcome::Different(mismatches) }
}
