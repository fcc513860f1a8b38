//! `millrace-oracle` imports the field tables, records Kafka's responses, and checks a broker.

#![forbid(unsafe_code)]

use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context, Result, bail};
use millrace_oracle::check::{self, Mismatch, Outcome};
use millrace_oracle::compare::Difference;
use millrace_oracle::import;

const USAGE: &str = "usage: millrace-oracle layouts FOLDER            field tables from Kafka's message descriptions
       millrace-oracle record HOST:PORT [FILTER]   record the newest Apache Kafka's answers
       millrace-oracle record --older VERSION HOST:PORT [FILTER]
                                                   record what an older one answers otherwise
       millrace-oracle check HOST:PORT [FILTER]    compare a broker with the recording
       millrace-oracle list [FILTER]               names of the cases";

fn main() -> ExitCode {
    match run() {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("{error:#}");
            ExitCode::from(2)
        }
    }
}

/// Runs the command, and returns whether it succeeded.
fn run() -> Result<bool> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let words: Vec<&str> = arguments.iter().map(String::as_str).collect();

    match words[..] {
        ["layouts", directory] => {
            let text = import::layouts(Path::new(directory))?;
            let target = Path::new(env!("CARGO_MANIFEST_DIR")).join("layouts.txt");
            std::fs::write(&target, text).context("write layouts.txt")?;
            Ok(true)
        }
        ["record", "--older", version, bootstrap] => record_older(version, bootstrap, ""),
        ["record", "--older", version, bootstrap, filter] => {
            record_older(version, bootstrap, filter)
        }
        ["record", bootstrap] => record(bootstrap, ""),
        ["record", bootstrap, filter] => record(bootstrap, filter),
        ["check", bootstrap] => check_broker(bootstrap, ""),
        ["check", bootstrap, filter] => check_broker(bootstrap, filter),
        ["list"] => list_cases(""),
        ["list", filter] => list_cases(filter),
        _ => bail!(USAGE),
    }
}

fn list_cases(filter: &str) -> Result<bool> {
    for script in check::select_cases(filter) {
        println!("{}", script.name);
    }
    Ok(true)
}

fn record(bootstrap: &str, filter: &str) -> Result<bool> {
    println!("{} cases recorded", check::record(bootstrap, filter)?);
    Ok(true)
}

fn record_older(version: &str, bootstrap: &str, filter: &str) -> Result<bool> {
    println!("{} cases recorded", check::record_older(version, bootstrap, filter)?);
    Ok(true)
}

/// Prints the outcome of each selected case, and returns whether all have passed.
fn check_broker(bootstrap: &str, filter: &str) -> Result<bool> {
    let report = check::check(bootstrap, filter, &mut print_outcome)?;

    for entry in &report.unused {
        println!("allowed too much: {entry}");
    }
    println!("{} passed, {} failed", report.passed(), report.failed());
    Ok(report.failed() == 0)
}

fn print_outcome(case: &str, outcome: &Outcome) {
    match outcome {
        Outcome::Equal { .. } => println!("ok        {case}"),
        Outcome::Stale(reason) => println!("STALE     {case}: {reason}"),
        Outcome::Broken(reason) => println!("BROKEN    {case}: {reason}"),
        Outcome::Different(mismatches) => {
            println!("DIFFERENT {case}");
            let mut last_request = "";
            for Mismatch { request, difference, older } in mismatches {
                if request != last_request {
                    println!("  > {request}");
                    last_request = request;
                }

                let Difference { path, kafka, other } = difference;
                println!("    {path}: kafka {kafka}, here {other}");
                for (version, value) in older {
                    println!("      kafka {version} {value}");
                }
            }
        }
    }
}
