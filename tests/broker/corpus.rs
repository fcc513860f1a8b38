//! Compares the broker's responses with recordings of Apache Kafka. The test needs no Java.

use std::fmt::Write as _;
use std::path::Path;

use millrace_oracle::broker::Broker;
use millrace_oracle::check::{Outcome, allow_list, check};

use crate::support::MILLRACE;

#[test]
fn responses_match_the_recordings_of_apache_kafka_except_for_allowed_differences() {
    let broker = Broker::start(Path::new(MILLRACE), &[]).unwrap();
    let mut differences = String::new();
    let report = check(&broker.bootstrap, "", &mut |case, outcome| {
        if !matches!(outcome, Outcome::Equal { .. }) {
            let _ = writeln!(differences, "{case}: {outcome:#?}");
        }
    })
    .expect("the cases can be played");

    assert!(report.passed() > 0, "no case was played");
    assert_eq!(report.failed(), 0, "{differences}\n{}", broker.log());
    assert_eq!(report.unused, Vec::<String>::new(), "allowed differences that no longer occur");
}

#[test]
fn the_protocol_document_gives_the_reason_for_every_allowed_difference() {
    let normalize = |text: &str| text.split_whitespace().collect::<Vec<_>>().join(" ");
    let document = normalize(include_str!("../../docs/PROTOCOL.md"));
    let allowed = allow_list().expect("the list can be read");
    assert!(!allowed.is_empty());

    for entry in allowed {
        let reason = normalize(&entry.reason);
        assert!(document.contains(&reason), "docs/PROTOCOL.md does not say: {entry}");
    }
}
