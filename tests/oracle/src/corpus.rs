//! The recorded responses, with one text file per group of cases.
//!
//! ```text
//! == deletegroups/v3
//! > DeleteGroups 3 {"GroupsNames":["%T-g"]}
//! < {"Results":[{"GroupId":"%T-g","ErrorCode":0,"ErrorMessage":null}]}
//! ~ 4.3.1 | Results.0.ErrorMessage | null > absent
//! ```
//!
//! Each response is that of [`NEWEST`]. An older Apache Kafka version has one line for each field
//! in which it differs.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::Path;

use anyhow::{Context, Result, bail};
use serde_json::Value;

use crate::compare::Difference;

/// The Apache Kafka version whose complete responses are stored and compared against.
pub const NEWEST: &str = "4.4.0";

/// A request and its masked reply.
#[derive(Clone, Debug, PartialEq)]
pub struct Response {
    /// API, version and fields as sent.
    pub request: String,
    /// The decoded and masked reply.
    pub reply: Value,
    /// The fields in which older Apache Kafka versions differ, each with its version.
    pub older: Vec<(String, Difference)>,
}

/// The responses of one case, in script order.
pub type Recorded = Vec<Response>;

/// The recordings of all cases.
#[derive(Clone, Debug, Default)]
pub struct Corpus {
    /// The recordings, by case name.
    pub cases: BTreeMap<String, Recorded>,
}

impl Corpus {
    /// Reads every `*.txt` file in `directory`. A missing directory is an empty corpus.
    pub fn load(directory: &Path) -> Result<Self> {
        let mut corpus = Self::default();
        if !directory.exists() {
            return Ok(corpus);
        }

        for entry in std::fs::read_dir(directory)? {
            let path = entry?.path();
            if path.extension().is_some_and(|extension| extension == "txt") {
                let text = std::fs::read_to_string(&path)?;
                corpus.parse(&text).with_context(|| path.display().to_string())?;
            }
        }
        Ok(corpus)
    }

    /// Adds the cases of one file. A line holds a case's name (`==`), a request (`>`), its response
    /// (`<`) or an older version's difference (`~`).
    fn parse(&mut self, text: &str) -> Result<()> {
        let mut case: Option<&mut Recorded> = None;
        let mut request = String::new();
        for line in text.lines() {
            match line.split_once(' ') {
                Some(("==", name)) => {
                    case = Some(self.cases.entry(name.to_owned()).or_default());
                }
                Some((">", sent)) => sent.clone_into(&mut request),
                Some(("<", reply)) => {
                    let reply = serde_json::from_str(reply).context(request.clone())?;
                    let response = Response { request: request.clone(), reply, older: Vec::new() };
                    case.as_mut().context("an answer before the first case")?.push(response);
                }
                Some(("~", difference)) => {
                    let response = case.as_mut().and_then(|case| case.last_mut());
                    let response = response.context("a difference before the first answer")?;
                    response.older.push(parse_older(difference)?);
                }
                _ if line.is_empty() || line.starts_with('#') => {}
                _ => bail!("not a line of a corpus: {line}"),
            }
        }
        Ok(())
    }

    /// Writes one file per group; files of groups that are gone are left alone.
    pub fn save(&self, directory: &Path) -> Result<()> {
        std::fs::create_dir_all(directory)?;

        let mut groups: BTreeMap<&str, String> = BTreeMap::new();
        for (name, exchanges) in &self.cases {
            let group = name.split('/').next().unwrap_or(name);
            let text = groups.entry(group).or_insert_with(|| {
                format!(
                    "# Apache Kafka {NEWEST}'s answers, recorded by `millrace-oracle record`; behind ~ \
                     what an older\n# version says otherwise: version | field | {NEWEST}'s > its own.\n"
                )
            });
            writeln!(text, "\n== {name}")?;
            for Response { request, reply, older } in exchanges {
                writeln!(text, "> {request}\n< {reply}")?;
                for (version, Difference { path, kafka, other }) in older {
                    writeln!(text, "~ {version} | {path} | {kafka} > {other}")?;
                }
            }
        }

        for (group, text) in groups {
            std::fs::write(directory.join(format!("{group}.txt")), text)?;
        }
        Ok(())
    }
}

/// Reads `version | field | newest > older`.
fn parse_older(text: &str) -> Result<(String, Difference)> {
    let parts = text.split_once(" | ").and_then(|(version, rest)| {
        let (path, values) = rest.split_once(" | ")?;
        let (kafka, other) = values.split_once(" > ")?;
        Some((version, Difference::new(path, kafka, other)))
    });
    let (version, difference) =
        parts.with_context(|| format!("not `version | field | newest > older`: {text}"))?;
    Ok((version.to_owned(), difference))
}
