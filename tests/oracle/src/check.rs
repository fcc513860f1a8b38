//! Records every case against Kafka, and checks a broker against the recording.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Context as _, Result};

use crate::cases;
use crate::compare::{self, Allowed, Difference};
use crate::corpus::{Corpus, Recorded, Response};
use crate::layout::Layouts;
use crate::mask::{Wanted, masked};
use crate::script::{Player, Script};

/// The result of one case.
#[derive(Debug)]
pub enum Outcome {
    /// Every field is equal, apart from the allowed differences.
    Equal {
        /// The number of differences that `allow.txt` covers.
        allowed: usize,
    },
    /// These fields differ and are not allowed to.
    Different(Vec<Found>),
    /// The recording does not match the script, so the case must be recorded again.
    Stale(String),
    /// The script could not run to its end.
    Broken(String),
}

/// A field that differs from the newest Apache Kafka's.
#[derive(Debug)]
pub struct Found {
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

/// Cases whose name contains `filter`.
pub fn chosen(filter: &str) -> Vec<Script> {
    cases::all().into_iter().filter(|script| script.name.contains(filter)).collect()
}

/// The cases and APIs that Millrace does not support yet (`pending.txt`). They are recorded, but a
/// full check skips them. Naming a case runs all of it.
struct Pending {
    cases: Vec<&'static str>,
    apis: Vec<&'static str>,
}

impl Pending {
    fn read(filter: &str) -> Self {
        let listed = |kind: &str| {
            include_str!("../pending.txt")
                .lines()
                .filter(|_| filter.is_empty())
                .filter_map(|line| line.strip_prefix(kind)?.strip_prefix(' '))
                .collect()
        };
        Self { cases: listed("case"), apis: listed("api") }
    }

    fn holds_case(&self, name: &str) -> bool {
        self.cases.iter().any(|prefix| name.starts_with(prefix))
    }

    fn holds_request(&self, request: &str) -> bool {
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
    let wanted = Wanted {
        prefix: player.prefix(),
        only_own: script.only_own,
        reports_waits: script.reports_waits,
    };
    Ok(exchanges
        .into_iter()
        .map(|exchange| {
            let reply = masked(&exchange.api, &exchange.reply, wanted);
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
    let before = Corpus::load(&directory)?;
    let mut corpus = if filter.is_empty() { Corpus::default() } else { before.clone() };
    let mut player = Player::new(&layouts, bootstrap, &run_name());
    let scripts = chosen(filter);
    let mut recorded = 0;
    for script in &scripts {
        match play(&mut player, script) {
            Ok(mut responses) => {
                let before = before.cases.get(&script.name).into_iter().flatten();
                for (response, before) in responses.iter_mut().zip(before) {
                    if (&response.request, &response.reply) == (&before.request, &before.reply) {
                        response.older.clone_from(&before.older);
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
    for script in &chosen(filter) {
        let newest = corpus.cases.get_mut(&script.name);
        let newest = newest.with_context(|| format!("{} was never recorded", script.name))?;
        let mut fewest: Option<Vec<Vec<Difference>>> = None;
        for _ in 0..OLDER_RUNS {
            // Each run needs its own names, because groups outlive their case.
            let mut player = Player::new(&layouts, bootstrap, &run_name());
            let Ok(older) = play(&mut player, script) else {
                // For example, the case's topic may use a setting that this version lacks.
                let mut found = vec![Vec::new(); newest.len()];
                found[0].push(Difference::new("the case", "can be played", "cannot be played"));
                fewest = Some(found);
                break;
            };
            let found = otherwise(newest, &older)
                .with_context(|| format!("{} has other requests now", script.name))?;
            let count = |found: &[Vec<Difference>]| found.iter().map(Vec::len).sum::<usize>();
            if fewest.as_ref().is_none_or(|fewest| count(&found) < count(fewest)) {
                fewest = Some(found);
            }
            if fewest.as_deref().is_some_and(|fewest| count(fewest) == 0) {
                break;
            }
        }
        for (response, found) in newest.iter_mut().zip(fewest.unwrap_or_default()) {
            response.older.retain(|(of, _)| of != version);
            response.older.extend(found.into_iter().map(|found| (version.to_owned(), found)));
        }
        recorded += 1;
    }
    corpus.save(&directory)?;
    Ok(recorded)
}

/// Returns the differing fields of each response, or `None` if the requests do not match.
fn otherwise(newest: &Recorded, older: &Recorded) -> Option<Vec<Vec<Difference>>> {
    let same = newest.iter().map(|response| &response.request);
    let same = same.eq(older.iter().map(|response| &response.request));
    let pairs = newest.iter().zip(older);
    same.then(|| pairs.map(|(new, old)| compare::differences(&new.reply, &old.reply)).collect())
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
    for script in chosen(filter) {
        if pending.holds_case(&script.name) {
            continue;
        }
        let outcome = match (corpus.cases.get(&script.name), play(&mut player, &script)) {
            (None, _) => Outcome::Stale("never recorded".to_owned()),
            (_, Err(error)) => Outcome::Broken(format!("{error:#}")),
            (Some(kafka), Ok(other)) => {
                judge(&script.name, kafka, &other, (&allow, &pending), &mut used)
            }
        };
        notify(&script.name, &outcome);
        report.cases.push((script.name, outcome));
    }
    if filter.is_empty() {
        report.unused = unused(&allow, &used, &report.cases);
    }
    Ok(report)
}

/// Describes the allow-list entries that are broader than the actual differences.
fn unused(
    allow: &[Allowed],
    used: &[BTreeSet<String>],
    cases: &[(String, Outcome)],
) -> Vec<String> {
    let mut reported = Vec::new();
    for (entry, used) in allow.iter().zip(used) {
        if used.is_empty() {
            reported.push(format!("nothing differs so: {entry}"));
        }
        let mut named = cases.iter().map(|(name, _)| name).filter(|name| entry.names_case(name));
        let not_so = named.find(|name| !used.contains(*name));
        if let Some(name) = not_so.filter(|_| !entry.is_of_a_whole_group()) {
            reported.push(format!("{name} does not differ so: {entry}"));
        }
    }
    reported
}

fn judge(
    case: &str,
    kafka: &Recorded,
    other: &Recorded,
    (allow, pending): (&[Allowed], &Pending),
    used: &mut [BTreeSet<String>],
) -> Outcome {
    let mut found = Vec::new();
    let mut allowed = 0;
    for (index, Response { request, reply, older }) in kafka.iter().enumerate() {
        let Some(response) = other.get(index) else {
            return Outcome::Stale(format!("{} answers recorded", kafka.len()));
        };
        if response.request != *request {
            return Outcome::Stale(format!("recorded: {request}\n  sent: {}", response.request));
        }
        if pending.holds_request(request) {
            continue;
        }
        for difference in compare::differences(reply, &response.reply) {
            match compare::allowed(allow, case, &difference) {
                Some(entry) => {
                    used[entry].insert(case.to_owned());
                    allowed += 1;
                }
                None => {
                    let here = older.iter().filter(|(_, older)| older.path == difference.path);
                    let older = here.map(|(version, older)| (version.clone(), older.other.clone()));
                    let older = older.collect();
                    found.push(Found { request: request.clone(), difference, older });
                }
            }
        }
    }
    if kafka.len() != other.len() {
        return Outcome::Stale(format!("{} answers recorded", kafka.len()));
    }
    if found.is_empty() { Outcome::Equal { allowed } } else { Outcome::Different(found) }
}
