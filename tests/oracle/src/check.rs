//! Recording every case against Kafka, and checking a broker against the recording.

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

/// What came out for one case.
#[derive(Debug)]
pub enum Outcome {
    /// Every field equal; so many differences are on the list of allowed ones.
    Equal {
        /// Differences covered by `allow.txt`.
        allowed: usize,
    },
    /// Fields that differ and are not allowed.
    Different(Vec<Found>),
    /// The recording does not belong to this script: it has to be recorded again.
    Stale(String),
    /// The script could not be played to its end.
    Broken(String),
}

/// A field that differs from the newest Apache Kafka's.
#[derive(Debug)]
pub struct Found {
    /// The request whose answer it is in.
    pub request: String,
    /// The field, with both values.
    pub difference: Difference,
    /// What older versions of Apache Kafka say there, where they say otherwise.
    pub older: Vec<(String, String)>,
}

/// The outcome of every case that was played.
#[derive(Debug, Default)]
pub struct Report {
    /// Case name and outcome, in order.
    pub cases: Vec<(String, Outcome)>,
    /// Entries of `allow.txt` that nothing needed, or that name a case that does not need them,
    /// when every case was played.
    pub unused: Vec<String>,
}

impl Report {
    /// Cases that are equal or differ as allowed.
    pub fn passed(&self) -> usize {
        self.cases.iter().filter(|(_, outcome)| matches!(outcome, Outcome::Equal { .. })).count()
    }

    /// The other cases.
    pub fn failed(&self) -> usize {
        self.cases.len() - self.passed()
    }
}

/// The folder of the recordings in this repository.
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

/// What Millrace does not serve yet (`pending.txt`). It is recorded, and left out of a check of
/// everything; naming a case plays all of it.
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

/// A text that tells this run's topics from those of earlier runs.
fn run_name() -> String {
    let now =
        SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).map_or(0, |time| time.as_millis());
    format!("run{:010x}", now & 0xff_ffff_ffff)
}

/// Plays `script` and masks its replies.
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

/// Plays the chosen cases against the newest Apache Kafka at `bootstrap` and stores the answers.
/// Cases that no longer exist leave the recording when everything is recorded (`filter` empty).
/// What older versions said otherwise stays where the answer does.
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

/// How often a case is played against an older Apache Kafka: what one run answers otherwise and
/// the next does not is of the run, not of the version.
const OLDER_RUNS: usize = 3;

/// Plays the chosen cases against Apache Kafka `version`, an older one, at `bootstrap` and stores in
/// which fields it answers otherwise than the newest.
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
            // Names of its own for each run: groups outlive their case.
            let mut player = Player::new(&layouts, bootstrap, &run_name());
            let Ok(older) = play(&mut player, script) else {
                // Its topic has a configuration that this version does not know, for example.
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

/// The fields in which each of the answers differs, or none when they answer other requests.
fn otherwise(newest: &Recorded, older: &Recorded) -> Option<Vec<Vec<Difference>>> {
    let same = newest.iter().map(|response| &response.request);
    let same = same.eq(older.iter().map(|response| &response.request));
    let pairs = newest.iter().zip(older);
    same.then(|| pairs.map(|(new, old)| compare::differences(&new.reply, &old.reply)).collect())
}

/// Plays the chosen cases against the broker at `bootstrap` and compares with the recording.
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

/// What is said of an entry that is wider than what differs.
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
